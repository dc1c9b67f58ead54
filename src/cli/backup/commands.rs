//! `litefs-py backup`: whether the backup works, and what can be restored.

use std::time::Duration;

use serde::Serialize;

use super::now::back_up;
use super::source::{SourceArgs, private_folder};
use crate::cli::arguments::database_name;
use crate::cli::output::{json, print, table, utc};
use crate::cli::target::Target;
use crate::cli::{Exit, Failure, block_on, views};
use crate::core::DatabaseName;
use crate::core::config::parse_duration;
use crate::core::engine::{BackupStatus, Status};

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
    /// Show how far behind each target is, and when a drill last restored it.
    Status {
        #[command(flatten)]
        node: Target,
    },
    /// Wait until every target has all that is committed.
    Now {
        /// Go on in a target that has the backup of another cluster, or transactions that this one lacks. What is there
        /// stays for backup.keep, and the other cluster is refused from now on.
        #[arg(long)]
        take_over: bool,
        /// How long to wait.
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
        timeout: Duration,
        #[command(flatten)]
        node: Target,
    },
    /// List what a target has of each database. No node has to run.
    List {
        /// This database only.
        #[arg(value_name = "NAME", value_parser = database_name)]
        database: Option<DatabaseName>,
        #[command(flatten)]
        source: SourceArgs,
    },
    /// Restore every database from a target, check it, and throw it away. No node has to run.
    Drill {
        #[command(flatten)]
        source: SourceArgs,
    },
}

/// A line of a database.
#[derive(Serialize)]
struct Listed<'a> {
    database: &'a DatabaseName,
    /// From when on it counts: milliseconds since 1970.
    from_ms: i64,
    /// Up to when. Null: it has the newest state.
    until_ms: Option<i64>,
    /// Whether the database was deleted or excluded then.
    deleted: bool,
    /// Where `litestream restore` finds it.
    url: String,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::Status { node } => {
            let status: Status = block_on(async { node.client().await?.get("/cluster").await })?;
            show(&status.backups, args.json)
        }
        Command::Now { take_over, timeout, node } => {
            show(&back_up(node, *take_over, *timeout)?, args.json)
        }
        Command::List { database, source } => list(database.as_ref(), source, args.json),
        Command::Drill { source } => drill(source, args.json),
    }
}

fn show(targets: &[BackupStatus], as_json: bool) -> Result<(), Failure> {
    if as_json {
        return print(&json(&targets)?);
    }
    if targets.is_empty() {
        return Err(Failure::new(Exit::Unavailable, "there is no backup: backup.targets is empty"));
    }
    print(&targets.iter().map(views::backup).collect::<String>())
}

fn list(only: Option<&DatabaseName>, source: &SourceArgs, as_json: bool) -> Result<(), Failure> {
    let source = source.open()?;
    let mut listed = Vec::new();
    for (database, history) in source.catalog.databases() {
        if only.is_none_or(|only| only == database) {
            listed.extend(history.spans().map(|(line, until_ms)| Listed {
                database,
                from_ms: line.began_ms,
                until_ms,
                deleted: line.ended_ms.is_some(),
                url: source.target.place(&line.folder(database)),
            }));
        }
    }
    if as_json {
        return print(&json(&listed)?);
    }
    let rows = listed.into_iter().map(|line| {
        let until = line.until_ms.map_or("now".to_owned(), utc)
            + if line.deleted { ", deleted" } else { "" };
        [line.database.to_string(), utc(line.from_ms), until, line.url]
    });
    print(&table(["DATABASE", "FROM", "UNTIL", "URL FOR LITESTREAM"], &rows.collect::<Vec<_>>()))
}

fn drill(source: &SourceArgs, as_json: bool) -> Result<(), Failure> {
    let source = source.open()?;
    let findings =
        crate::backup::drill(&source.target, &source.catalog, None, &private_folder()?, &|_| None);
    if as_json {
        print(&json(&findings)?)?;
    } else {
        print(&format!(
            "{} of {} databases were restored and are sound\n",
            findings.proven,
            source.catalog.live().count()
        ))?;
    }
    findings.failure.map_or(Ok(()), |why| Err(Failure::new(Exit::Data, why)))
}
