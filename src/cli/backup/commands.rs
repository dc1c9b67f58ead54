//! `litefs-py backup`: shows whether the backup works, brings it up to date, and tests it.
//!
//! The cluster's leader uploads all changes to each *target*, which is a bucket or a directory. `status`, `now`, `keep`
//! and `forget` are requests to a running node. `list` and `drill` read the targets directly, and so also work after
//! the cluster is lost. A *drill* is a test restore whose copies are discarded. *Blocks* are the pieces of large files,
//! which are stored apart from the databases.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;

use super::listing::{list, list_kept};
use super::now::back_up;
use super::source::SourceArgs;
use super::time;
use crate::output::{json, print, size};
use crate::progress::while_showing;
use crate::target::NodeArgs;
use crate::{Exit, Failure, views};
use litefs_py_api::requests::GetStatus;
use litefs_py_backup::{DrillFindings, DrillOptions};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{BackupRequest, BackupStatus, Naming, PointName, Status};
use litefs_py_config::parse_duration;
use litefs_py_files::TreeCopy;
use litefs_py_restore::{Source, private_directory};

/// The arguments of `litefs-py backup`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
    /// Print JSON.
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show how far behind each target is, and when its last test restore passed.
    Status {
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Wait until every target has everything that is committed.
    Now {
        /// Continue in a target that holds another cluster's backup, or transactions that this cluster does not have.
        /// The existing backup stays for backup.keep, and the other cluster is refused from now on.
        #[arg(long)]
        take_over: bool,
        /// How long to wait.
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
        timeout: Duration,
        #[command(flatten)]
        node: NodeArgs,
    },
    /// Back up now, and keep that state under a name until it is forgotten. Restore it with --at NAME.
    Keep(NameArgs),
    /// Let a named restore point expire.
    Forget(NameArgs),
    /// List what a path held at some time, or the times to which each database can be restored and the states that are
    /// kept for longer. This needs no running node.
    List {
        /// A database, a file or a directory on the mount. A dot means the whole mount.
        #[arg(value_name = "PATH")]
        path: Option<PathBuf>,
        #[arg(long, value_name = "TIME", help = time::HELP, allow_hyphen_values = true)]
        at: Option<String>,
        /// List only the daily, weekly, monthly and named states.
        #[arg(long, conflicts_with_all = ["path", "at"])]
        kept: bool,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Do a test restore now: restore every database, and read every block and kept state, from each target. The copies
    /// are discarded. This needs no running node.
    Drill {
        #[command(flatten)]
        source: SourceArgs,
    },
}

/// The arguments of `backup keep` and `backup forget`.
#[derive(Debug, clap::Args)]
struct NameArgs {
    /// The name of the restore point, such as before-upgrade.
    #[arg(value_name = "NAME", value_parser = |name: &str| PointName::try_from(name.to_owned()))]
    name: PointName,
    /// How long to wait for the backup.
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    node: NodeArgs,
}

/// The JSON output of `backup drill`: the findings of all targets together, and those of each.
#[derive(Serialize)]
struct DrillReport {
    #[serde(flatten)]
    together: DrillFindings,
    targets: Vec<TargetDrillReport>,
}

/// The findings of a test restore from one target.
#[derive(Serialize)]
struct TargetDrillReport {
    url: String,
    #[serde(flatten)]
    findings: DrillFindings,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::Status { node } => {
            let status = node.send_blocking(&GetStatus {})?;
            show(&status.backups, args.json)
        }
        Command::Now { take_over, timeout, node } => {
            let request = BackupRequest { take_over: *take_over, ..BackupRequest::default() };
            show(&back_up(node, &request, *timeout)?, args.json)?;
            let status = node.send_blocking(&GetStatus {})?;
            check_complete(&status)
        }
        Command::Keep(named) => {
            keep_or_forget(named, Naming::Keep, "is kept until you forget it", args.json)?;
            let status = named.node.send_blocking(&GetStatus {})?;
            check_complete(&status)
        }
        Command::Forget(named) => keep_or_forget(named, Naming::Forget, "is forgotten", args.json),
        Command::List { kept: true, source, .. } => list_kept(source, args.json),
        Command::List { path, at, source, .. } => {
            list(source, path.as_deref(), at.as_deref(), args.json)
        }
        Command::Drill { source } => drill(source, args.json),
    }
}

/// Backs up now, and keeps or forgets a named restore point. `naming` is `Naming::Keep` or `Naming::Forget`, and
/// `success_text` follows the name in the message.
fn keep_or_forget(
    args: &NameArgs,
    naming: fn(PointName) -> Naming,
    success_text: &str,
    as_json: bool,
) -> Result<(), Failure> {
    let request =
        BackupRequest { point: Some(naming(args.name.clone())), ..BackupRequest::default() };
    let targets = back_up(&args.node, &request, args.timeout)?;
    print(&if as_json {
        json(&targets)?
    } else {
        format!("the restore point {} {success_text}\n", args.name.as_str())
    })
}

/// Prints the state of each target. Without `--json`, it is a failure that there is none.
fn show(targets: &[BackupStatus], as_json: bool) -> Result<(), Failure> {
    if as_json {
        return print(&json(&targets)?);
    }
    if targets.is_empty() {
        return Err(Failure::new(
            Exit::Unavailable,
            "there is no backup: backup.targets is empty; litefs-py config set backup.targets URL turns it on",
        ));
    }
    print(&targets.iter().map(views::backup).collect::<String>())
}

/// Fails if the cluster has blocks that no node can provide. The backup goes on without them, but a script must not take
/// it for complete.
fn check_complete(status: &Status) -> Result<(), Failure> {
    let Some(why) = status.blocks.unreadable().map(|problem| problem.to_string()) else {
        return Ok(());
    };
    let lacking = size(status.blocks.lost_bytes + status.blocks.unreachable_bytes);
    Err(Failure::new(Exit::Data, format!("the backup lacks {lacking}, because {why}")))
}

/// Restores all databases and reads all blocks of one target. Returns the findings, and their summary for the user.
fn drill_target(source: &Source, url: &str, scratch: &Path) -> (DrillFindings, String) {
    let Source { target, catalog, .. } = source;
    // `used_blocks` lists the blocks from the restored database of the ordinary files.
    let options = DrillOptions { list_blocks: &TreeCopy::used_blocks, is_exhaustive: true };
    let database_filter = None;
    // Unlike a node, this command has no live copies to compare the databases with.
    let no_live_position = &|_: &DatabaseName| None;
    let findings = while_showing(format!("restoring everything from {url}"), || {
        litefs_py_backup::drill(
            target,
            catalog,
            database_filter,
            scratch,
            no_live_position,
            options,
        )
    });
    let (intact, total) = (findings.intact_count, catalog.live().count());
    (findings, format!("{intact} of {total} databases were restored and are intact"))
}

/// Combines the findings of all targets into those of the worst case.
fn worst_findings(targets: &[TargetDrillReport]) -> DrillFindings {
    let each = || targets.iter().map(|target| &target.findings);
    DrillFindings {
        // The command has asked for all databases, and not for a sample.
        covers_all_databases: true,
        intact_count: each().map(|findings| findings.intact_count).min().unwrap_or_default(),
        failure: each().find_map(|findings| findings.failure.clone()),
        damaged: each().flat_map(|findings| findings.damaged.clone()).collect(),
        ..DrillFindings::default()
    }
}

/// Does a test restore from each target, and prints the findings. Fails if any target is damaged or cannot be read.
fn drill(args: &SourceArgs, as_json: bool) -> Result<(), Failure> {
    let urls = args.urls()?;
    let scratch = private_directory()?;
    let mut targets = Vec::new();
    let mut failures = Vec::new();
    for url in &urls {
        let (findings, summary) = match args.open_url(url) {
            Ok(source) => drill_target(&source, url, &scratch),
            // With several targets, an unreadable one is only a finding, so that the others are still tested.
            Err(failure) if urls.len() == 1 => return Err(failure),
            Err(Failure { message, .. }) => (
                DrillFindings { failure: Some(message), ..DrillFindings::default() },
                "it cannot be read".to_owned(),
            ),
        };
        if !as_json {
            print(&format!("{url}: {summary}\n"))?;
        }
        failures.extend(findings.failure.clone());
        targets.push(TargetDrillReport { url: url.clone(), findings });
    }
    if as_json {
        print(&json(&DrillReport { together: worst_findings(&targets), targets })?)?;
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::new(Exit::Data, failures.join("\n"))) }
}
