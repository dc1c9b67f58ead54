//! `litefs-py status`: shows this node, and the cluster as it sees it.

use std::time::Duration;

use super::output::{json, print};
use super::target::NodeArgs;
use super::{Exit, Failure, block_on, views, watch};
use litefs_py_api::requests::{GetStatus, ListDatabases};
use litefs_py_base::engine::{DatabaseStatus, Safety, SafetyLevel};

const DATABASES_TIMEOUT: Duration = Duration::from_secs(2);

/// The arguments of `litefs-py status`.
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pub target: NodeArgs,
    /// Print JSON. With --watch, print one line each second.
    #[arg(long)]
    pub json: bool,
    /// Refresh every second until interrupted, and also show the databases and the last change of leader. If the output
    /// is not a terminal, print one line each second.
    #[arg(long)]
    watch: bool,
    /// Fail unless the node has mounted, so that programs can read its databases. That needs no quorum.
    #[arg(long, conflicts_with = "watch")]
    serving: bool,
    /// Fail unless the cluster is safe, and print only its problems. The exit code is 75 if it is at risk or that is
    /// unknown, and 69 if it is failing or the node does not answer.
    #[arg(long, conflicts_with_all = ["watch", "json"])]
    check: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    if args.watch {
        return block_on(watch::watch(&args.target, args.json));
    }
    print(&block_on(report(args))?)
}

pub async fn report(args: &Args) -> Result<String, Failure> {
    let client = args.target.client().await?;
    let status = client.send(&GetStatus {}).await?;
    if args.serving && !status.serving {
        let reasons = status.not_ready.iter().flat_map(|reason| ["; ", reason]).collect::<String>();
        let message = format!("{} does not serve its databases{reasons}", status.name);
        return Err(Failure::new(Exit::Unavailable, message));
    }
    if args.check {
        return check(&status.safety);
    }
    if args.json {
        return json(&status);
    }
    // A node that cannot list its databases, for example because its disk hangs, still has a status.
    let databases = tokio::time::timeout(
        DATABASES_TIMEOUT,
        client.send(&ListDatabases { tree: false, name: None }),
    )
    .await;
    let databases: Vec<DatabaseStatus> = databases.ok().and_then(Result::ok).unwrap_or_default();
    Ok(views::cluster(&status) + &views::long_holds(&databases))
}

/// Implements `--check`: fails with the list of problems unless the cluster is safe.
fn check(safety: &Safety) -> Result<String, Failure> {
    let summary = format!("safety: {}", safety.level.label());
    let exit = match safety.level {
        SafetyLevel::Safe => return Ok(summary + "\n"),
        SafetyLevel::Unknown | SafetyLevel::AtRisk => Exit::TryAgain,
        SafetyLevel::Failing => Exit::Unavailable,
    };
    let lines: Vec<_> =
        [summary].into_iter().chain(safety.problems.iter().map(ToString::to_string)).collect();
    Err(Failure::new(exit, lines.join("\n")))
}
