//! `litefs-py restore`: makes an SQLite file of what a database was, from a backup alone; or puts that into the cluster,
//! through the mount of this node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;

use super::now::back_up;
use super::source::{Source, SourceArgs, moment, private_folder};
use crate::backup::{Plan, Wanted};
use crate::cli::arguments::database_name;
use crate::cli::dev::mounts::at_or_below;
use crate::cli::export::NewFile;
use crate::cli::output::{json, print, size, utc};
use crate::cli::{Exit, Failure, file_failure};
use crate::core::config::Config;
use crate::core::{Checksum, DatabaseName, Txid};
use crate::store::{beside, replace};

/// How long programs may keep the database from being replaced.
const PATIENCE: Duration = Duration::from_secs(30);

/// How long the backup of what is replaced may take.
const BACKUP_TIMEOUT: Duration = Duration::from_mins(1);

#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("into").required(true))]
pub struct Args {
    /// Which database.
    #[arg(value_name = "NAME", value_parser = database_name, required_unless_present = "all")]
    database: Option<DatabaseName>,
    /// The file to write.
    #[arg(value_name = "FILE", group = "into")]
    file: Option<PathBuf>,
    /// Replace the database in the cluster, in one transaction. Programs may have it open. What it holds is backed up
    /// first.
    #[arg(long, group = "into")]
    in_place: bool,
    /// Make a new database of this name in the cluster.
    #[arg(long = "as", value_name = "NAME", value_parser = database_name, group = "into")]
    new_name: Option<DatabaseName>,
    /// Restore all databases in place, one after the other. Ordinary files stay as they are.
    #[arg(long, group = "into", conflicts_with_all = ["database", "position"])]
    all: bool,
    /// Restore the last state before this moment, such as 2026-11-29T12:00:00Z; else the newest. Without a zone it is
    /// UTC.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    at: Option<Wanted>,
    /// Restore exactly this state: a transaction in hexadecimal, with or without /CHECKSUM.
    #[arg(long, value_name = "POSITION", value_parser = position, conflicts_with = "at")]
    position: Option<Wanted>,
    #[command(flatten)]
    source: SourceArgs,
    /// Replace a file that is there, or a database that cannot be backed up first.
    #[arg(long)]
    force: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Restored {
    database: DatabaseName,
    position: String,
    /// When it was backed up: milliseconds since 1970.
    time_ms: i64,
    bytes: u64,
    /// What an earlier try had restored.
    resumed_bytes: u64,
    file: PathBuf,
    /// The position that was replaced. A restore to it takes this one back.
    undo_position: Option<String>,
}

fn position(text: &str) -> Result<Wanted, String> {
    let number = |digits| {
        u64::from_str_radix(digits, 16).map_err(|_| "write it as litefs-py databases shows it")
    };
    Ok(match text.trim().split_once('/') {
        Some((txid, checksum)) => {
            Wanted::Position(Txid(number(txid)?), Some(Checksum(number(checksum)?)))
        }
        None => Wanted::Position(Txid(number(text.trim())?), None),
    })
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let source = args.source.open()?;
    let wanted = args.at.or(args.position).unwrap_or(Wanted::Newest);
    let plans = match &args.database {
        Some(database) => vec![(database.clone(), source.plan(database, wanted)?)],
        None => source.plan_all(wanted)?.into_iter().filter(|(name, _)| !name.is_tree()).collect(),
    };
    let mut all = Vec::new();
    for (database, plan) in plans {
        let restored = match &args.file {
            Some(file) => into_file(&source, database, &plan, file, args.force)?,
            None => into_cluster(&source, database, &plan, args)?,
        };
        if !args.json {
            print(&restored.describe())?;
        }
        all.push(restored);
    }
    match all.first() {
        Some(one) if args.json && !args.all => print(&json(one)?),
        _ if args.json => print(&json(&all)?),
        _ => Ok(()),
    }
}

impl Restored {
    fn new(database: DatabaseName, plan: &Plan, file: PathBuf, resumed_bytes: u64) -> Self {
        let Plan { position, time_ms, .. } = *plan;
        Self {
            database,
            position: position.to_string(),
            time_ms,
            bytes: plan.bytes(),
            resumed_bytes,
            file,
            undo_position: None,
        }
    }

    fn describe(&self) -> String {
        let Self { database, position, .. } = self;
        let (time, bytes, file) = (utc(self.time_ms), size(self.bytes), self.file.display());
        let undo = self
            .undo_position
            .as_ref()
            .map(|at| format!("To take it back, restore with --in-place --position {at}\n"));
        format!(
            "{database} as of {time}, at {position}: {bytes} in {file}\n{}",
            undo.unwrap_or_default()
        )
    }
}

fn into_file(
    source: &Source,
    database: DatabaseName,
    plan: &Plan,
    file: &Path,
    force: bool,
) -> Result<Restored, Failure> {
    NewFile::check_name(file, force)?;
    let partial = beside(file, ".part");
    let resumed_bytes = source.download(&database, plan, &partial)?;
    NewFile::adopt(partial, file, force)?.finish()?;
    Ok(Restored::new(database, plan, file.to_owned(), resumed_bytes))
}

fn into_cluster(
    source: &Source,
    database: DatabaseName,
    plan: &Plan,
    args: &Args,
) -> Result<Restored, Failure> {
    if database.is_tree() {
        return Err(Failure::new(
            Exit::Usage,
            format!("restore {database} into a file, and give that to litefs-py unpack"),
        ));
    }
    let config = args.source.config()?;
    let mount = config.mount.path.canonicalize().unwrap_or_else(|_| config.mount.path.clone());
    if !at_or_below(&mount).is_ok_and(|points| points.contains(&mount)) {
        let why = "is not mounted; run this on a machine whose node runs";
        return Err(Failure::new(Exit::Unavailable, format!("{} {why}", mount.display())));
    }
    let file = mount.join(args.new_name.as_ref().unwrap_or(&database).as_str());
    let is_there = || {
        Failure::new(
            Exit::CannotCreate,
            format!("{} is there already; choose another name", file.display()),
        )
    };
    let check_name = || match position_of(&file) {
        Some(_) if args.new_name.is_some() => Err(is_there()),
        _ => Ok(()),
    };
    // It may be an ordinary file so far.
    if args.new_name.is_some() && file.metadata().is_ok_and(|found| found.len() > 0) {
        return Err(is_there());
    }
    let folder = file.parent().unwrap_or(&mount);
    std::fs::create_dir_all(folder).map_err(|error| file_failure("make", folder, &error))?;
    let copy = private_folder()?.join(format!("{:016x}.db", plan.position.checksum.0));
    let resumed_bytes = source.download(&database, plan, &copy)?;
    // This runs under the write lock, so no transaction comes between the backup and the restore.
    let before = || check_name().and_then(|()| back_up_replaced(args, &config, &database, &file));
    let replaced = replace(&copy, &file, PATIENCE, before);
    for suffix in ["", "-wal", "-shm"] {
        // Best effort: what matters is done, or reported.
        let _ = std::fs::remove_file(beside(&copy, suffix));
    }
    let undo_position =
        replaced.map_err(|error| Failure::new(Exit::TryAgain, error.to_string()))??;
    Ok(Restored { undo_position, ..Restored::new(database, plan, file, resumed_bytes) })
}

/// Returns the position of what the backup now has of the database that is about to be replaced.
fn back_up_replaced(
    args: &Args,
    config: &Config,
    database: &DatabaseName,
    file: &Path,
) -> Result<Option<String>, Failure> {
    let Some(position) = position_of(file) else { return Ok(None) };
    let backed_up = if config.backup.excludes(database) {
        Err(Failure::new(Exit::Unavailable, "backup.exclude leaves it out"))
    } else {
        back_up(&args.source.node, false, BACKUP_TIMEOUT)
    };
    match backed_up {
        Ok(_) => Ok(Some(position)),
        Err(_) if args.force => Ok(None),
        Err(Failure { exit, message }) => Err(Failure::new(
            exit,
            format!(
                "{database} cannot be backed up first ({message}), and stays; --force replaces it for good"
            ),
        )),
    }
}

/// The position of a database on the mount, unless it is missing or empty.
fn position_of(file: &Path) -> Option<String> {
    let text = std::fs::read_to_string(beside(file, "-pos")).ok()?;
    (!text.starts_with("0000000000000000")).then(|| text.trim().to_owned())
}
