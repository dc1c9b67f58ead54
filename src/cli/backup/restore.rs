//! `litefs-py restore`: restores a file, a database or a directory from the backup, to a local path or into the cluster.
//!
//! [`run`] chooses the backup target and the state to restore. The state is a time, a named restore point, an entry of
//! the Raft log, or the *position* of a database (its transaction number and checksum). The crate `restore` then
//! downloads the contents into a *workspace*, a scratch directory that is kept after an outage so that the same command
//! can resume.
//!
//! A restore to a local path needs no running node. One into the cluster writes through the mount, so it is replicated
//! like any other change. It first backs up what it replaces, so that it can be undone, and it stops the applications
//! whose directories it touches. [`Report`] finally prints what was restored, and how to undo it.

use std::path::{Path, PathBuf};

use serde::Serialize;

use super::failure::damage_lines;
use super::failure::{node_error, with_advice};
use super::live_mount::LiveMount;
use super::source::SourceArgs;
use super::time::{self, OutputFormat, is_valid_at, open_at_text};
use crate::app::local_node;
use crate::export::NewFile;
use crate::output::{eprint_line, json, print, printable, size};
use crate::{Exit, Failure, mount_path};
use litefs_py_api::requests::{GetStatus, Json, NoteRestore};
use litefs_py_applications::restoring::{Affected, affected_by};
use litefs_py_backup::Wanted;
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;
use litefs_py_base::console::{RestoreNote, SkippedPath};
use litefs_py_base::date::rfc3339;
use litefs_py_base::{Checksum, DatabaseName, Position, Txid};
use litefs_py_restore::{
    Contents, InPlace, Item, Mount, Options, Outcome, Owner, RestoreError, Source, Workspace,
    copy_out, find, warn_of_time,
};

/// The arguments of `litefs-py restore`.
#[expect(clippy::struct_excessive_bools, reason = "each is a flag")]
#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("into").required(true))]
pub struct Args {
    /// A database, a file or a directory on the mount. A dot means the whole mount.
    #[arg(value_name = "PATH", required_unless_present = "all")]
    path: Option<PathBuf>,
    /// The file or directory to write.
    #[arg(value_name = "DESTINATION", group = "into")]
    destination: Option<PathBuf>,
    /// Replace the path in the cluster, after backing up its present content. Files that were created later in a
    /// directory are removed. Programs may keep the databases open.
    #[arg(long, group = "into")]
    in_place: bool,
    /// Restore to this path on the mount, and leave the original unchanged.
    #[arg(long = "as", value_name = "PATH", group = "into")]
    new_name: Option<PathBuf>,
    /// Restore all databases and files in place. Files that were created later are not removed.
    #[arg(long, group = "into", conflicts_with_all = ["path", "position"])]
    all: bool,
    #[arg(long, value_name = "TIME", help = time::HELP, allow_hyphen_values = true)]
    at: Option<String>,
    /// Restore a database to exactly this position: a transaction number in hexadecimal, with or without /CHECKSUM.
    #[arg(long, value_name = "POSITION", value_parser = parse_position, conflicts_with = "at")]
    position: Option<Wanted>,
    /// The name of a restore point, a time or a position, whichever the text is. The node does this for its web page.
    #[arg(long, hide = true, allow_hyphen_values = true, conflicts_with_all = ["at", "position"])]
    state: Option<String>,
    #[command(flatten)]
    source: SourceArgs,
    /// Overwrite an existing file, or replace data in the cluster even if it cannot be backed up first.
    #[arg(long)]
    force: bool,
    /// If a part of the backup is damaged, restore the intact files and databases, list the others, and exit with 65.
    #[arg(long)]
    skip_damaged: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// The result for one path, as `--json` prints it.
#[derive(Serialize)]
struct Restored {
    /// The path on the mount.
    database: String,
    /// The restored position. For a file or a directory, it is that of the internal database that stores the files.
    position: String,
    /// When the cluster had this state: milliseconds since 1970.
    time_ms: i64,
    /// The index of the Raft log entry whose state was restored. It is null for a single database, and if the backup
    /// has no restore point of all databases for that time.
    index: Option<u64>,
    /// The time that `--at` was understood as.
    at_ms: Option<i64>,
    bytes: u64,
    /// How many bytes an earlier attempt had restored.
    resumed_bytes: u64,
    /// The path to which the content was written.
    file: String,
    /// The position of a database that was replaced. A restore to it undoes this one.
    undo_position: Option<String>,
    /// A restore to this time undoes the restore of a file or a directory.
    undo_at: Option<String>,
    /// The index of the Raft log entry that `undo_at` stands for.
    undo_entry: Option<u64>,
    /// Remarks for the user, such as that an application ran other code at the restored time.
    notes: Vec<String>,
    /// What `--skip-damaged` has left out.
    skipped: Vec<SkippedPath>,
}

#[derive(Debug, thiserror::Error)]
#[error("write it as litefs-py databases shows it")]
struct InvalidPosition;

/// Parses `TXID` or `TXID/CHECKSUM`, both in hexadecimal.
fn parse_position(text: &str) -> Result<Wanted, InvalidPosition> {
    let number = |digits| u64::from_str_radix(digits, 16).map_err(|_| InvalidPosition);
    Ok(match text.trim().split_once('/') {
        Some((txid, checksum)) => {
            Wanted::Position(Txid(number(txid)?), Some(Checksum(number(checksum)?)))
        }
        None => Wanted::Position(Txid(number(text.trim())?), None),
    })
}

/// Why a restore has failed. The variant decides whether the downloads are kept, and whether applications get their
/// data back.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Command(#[from] Failure),
    /// The restore has run, but an application's directory does not have what it should.
    #[error("{}", .0.message)]
    Differs(Failure),
}

/// Runs the command, and keeps the downloads if it fails in a way that can be resumed.
pub fn run(args: &Args) -> Result<(), Failure> {
    let root =
        mount_path::within(args.path.as_deref().unwrap_or(Path::new(".")), &args.source.node)?;
    // `--state` is read as for `--at` if that is possible, and otherwise as a position.
    let state = args.state.as_deref();
    let state_position = match state {
        Some(text) if !is_valid_at(text, &args.source) => parse_position(text).ok(),
        _ => None,
    };
    let state_time = if state_position.is_none() { state } else { None };
    let at = args.at.as_deref().or(state_time);
    let (source, at_ms) = open_at_text(at, &args.source, OutputFormat::from_json_flag(args.json))?;
    let source = source.for_restore(args.skip_damaged);
    let destination = match &args.destination {
        Some(to) => {
            // This removes a trailing slash.
            let to: PathBuf = to.components().collect();
            Destination::Path(Workspace::beside(&to)?, to)
        }
        None => Destination::Mount(Box::new(LiveMount::open(&args.source)?.mount)),
    };
    // The workspace is named after the destination, so that a repeated command finds the earlier downloads.
    let workspace = Workspace::private(&match &destination {
        Destination::Path(_, to) => std::env::current_dir().unwrap_or_default().join(to),
        Destination::Mount(mount) => mount.absolute_path(args.new_name.as_ref().unwrap_or(&root)),
    })?;
    match restore(
        args,
        &source,
        &workspace,
        &destination,
        &root,
        at_ms,
        args.position.or(state_position),
    ) {
        Ok(()) => Ok(()),
        Err(Error::Restore(error)) if error.can_resume() => {
            Err(keep_downloads(error, workspace, destination))
        }
        Err(Error::Restore(error)) => Err(error.into()),
        Err(Error::Command(failure) | Error::Differs(failure)) => Err(failure),
    }
}

/// Where the restored content goes.
enum Destination {
    /// A new file or directory, and the workspace beside it.
    Path(Workspace, PathBuf),
    /// The cluster, through this machine's mount.
    Mount(Box<Mount>),
}

/// Keeps the workspaces of a restore that can be resumed, and returns a failure that says where they are.
fn keep_downloads(error: RestoreError, workspace: Workspace, destination: Destination) -> Failure {
    let staging = match destination {
        Destination::Path(staging, _) => staging.keep(),
        Destination::Mount(_) => None,
    };
    let kept: Vec<_> = staging
        .into_iter()
        .chain(workspace.keep())
        .map(|path| path.display().to_string())
        .collect();
    if kept.is_empty() {
        return error.into();
    }
    let Failure { exit, message } = with_advice(error);
    Failure::new(exit, format!("{message} (the downloads stay in {})", kept.join(" and ")))
}

/// Restores `root`, a path within the mount, as of a time or a position, and prints the result. With neither, it restores
/// the newest state.
fn restore(
    args: &Args,
    source: &Source,
    workspace: &Workspace,
    destination: &Destination,
    root: &Path,
    at_ms: Option<i64>,
    position: Option<Wanted>,
) -> Result<(), Error> {
    // A database that exists on the mount keeps its owner. Anything else that is written there needs the one in the
    // backup.
    let needs_owner =
        matches!(destination, Destination::Mount(mount) if !mount.databases.contains_key(root));
    let owner = if needs_owner { Owner::Needed } else { Owner::NotNeeded };
    let mut contents = find(source, workspace, root, at_ms, position, owner)?;
    warn_of_time(source, &contents.joint);
    let (place, (outcome, notes)) = match destination {
        Destination::Path(staging, to) => {
            if !contents.is_directory() {
                NewFile::check_name(to, args.force)?;
            }
            contents.keep_private_outside(args.source.mount_ancestor_permissions());
            (to.clone(), (copy_out(source, &contents, staging, to, args.force)?, Vec::new()))
        }
        Destination::Mount(mount) => {
            choose_place(&mut contents, mount, args)?;
            let prepared = InPlace::prepare(source, &contents, workspace, mount)?;
            let outcome = with_applications_stopped(prepared, &contents, mount, args)?;
            (mount.path.iter().chain(&contents.root).collect(), outcome)
        }
    };
    let skipped = Failure::new(Exit::Data, damage_lines(&outcome.skipped).join("\n"));
    if outcome.skipped.contains_key(&contents.root) {
        return Err(skipped.into());
    }
    contents.items.retain(|path, _| !outcome.skipped.contains_key(path));
    let report = Report { contents: &contents, root, place: &place, outcome, notes, at_ms };
    if matches!(destination, Destination::Mount(_)) {
        report.note_in_history(args);
    }
    print(&match (args.json, args.all) {
        (true, true) => json(&report.databases())?,
        (true, false) => json(&report.result_for(&contents.root))?,
        (false, _) => report.describe(args),
    })?;
    if report.outcome.skipped.is_empty() { Ok(()) } else { Err(skipped.into()) }
}

/// Writes a prepared restore into the mount, while the applications whose directories it changes are stopped.
///
/// Afterwards the applications start on the restored data. If the restore stops halfway or leaves wrong content, they get
/// their earlier data back. Returns the outcome, and the notes for the user about the applications.
fn with_applications_stopped(
    mut prepared: InPlace<'_>,
    contents: &Contents,
    mount: &Mount,
    args: &Args,
) -> Result<(Outcome, Vec<String>), Error> {
    let root = &contents.root;
    let node = &args.source.node;
    let status = node.send_blocking(&GetStatus {})?;
    let clusters = affected_by(&status, root).map(|it| local_node::open(node, &it.name));
    let clusters = clusters.collect::<Result<Vec<_>, _>>()?;
    let affected = Affected::begin(&clusters, &status).map_err(Failure::from)?;
    let notes = affected.notes(contents.joint.time_ms);
    let undo_backup = affected.back_up().map_err(Failure::from);
    // Refuse before anything is stopped if data would be replaced without a backup. A restore that affects no application
    // makes this check itself.
    let replaces_data = args.new_name.is_none() && mount.metadata(root).is_some();
    if let Err(failure) = &undo_backup
        && replaces_data
        && !args.force
    {
        return Err(RestoreError::NoUndo {
            path: mount.absolute_path(root),
            source: node_error(failure.clone()),
        }
        .into());
    }
    let paused = affected.pause(contents.joint.time_ms, undo_backup.is_ok()).map_err(Failure::from);
    paused.inspect_err(|failure| affected.cancel(&failure.message))?;
    let restore = || {
        let mut live = LiveMount::open(&args.source)?;
        if args.in_place && matches!(contents.items.get(root), Some(Item::Database(..))) {
            live = live.with_database(root)?;
        }
        let options =
            Options { force: args.force, removes: !args.all, is_new: args.new_name.is_some() };
        let outcome = prepared.run(&live.mount, &live, options)?;
        affected.compare(&mut prepared, options.removes).map_err(|it| Error::Differs(it.into()))?;
        Ok(outcome)
    };
    let restored: Result<_, Error> =
        affected.while_writing(restore).unwrap_or_else(|it| Err(Error::Command(it.into())));
    match &restored {
        Ok(_) => affected.start_all().map_err(Failure::from)?,
        Err(error @ (Error::Restore(RestoreError::Incomplete { .. }) | Error::Differs(_))) => {
            affected.take_back(&error.to_string());
        }
        Err(error) => affected.cancel(&error.to_string()),
    }
    Ok((restored?, notes))
}

/// Checks that the mount can take the contents, and moves them to the path of `--as`.
fn choose_place(contents: &mut Contents, mount: &Mount, args: &Args) -> Result<(), Failure> {
    if contents.root == Path::new(DatabaseName::TREE) {
        let why = "is not an application's database; restore a directory by its path, or use --all";
        return Err(Failure::new(Exit::Usage, format!("{} {why}", DatabaseName::TREE)));
    }
    if !mount.config.has_files()
        && contents
            .items
            .values()
            .any(|item| !matches!(item, Item::Database(..) | Item::Damaged(_)))
    {
        let why = "LiteFS holds no directories and files; restore to a plain directory";
        return Err(Failure::new(Exit::Config, why));
    }
    if let Some(new_name) = &args.new_name {
        let new_root = mount_path::within(new_name, &args.source.node)?;
        let is_padded = |name: &str| name.trim() != name;
        if new_root.iter().filter_map(|name| name.to_str()).any(is_padded) {
            let why = "has a name that begins or ends with a space";
            return Err(Failure::new(
                Exit::Usage,
                format!("{:?} {why}", new_name.to_string_lossy()),
            ));
        }
        if new_root.starts_with(DEFINITIONS_DIRECTORY) {
            let why = "holds the definitions of the applications; choose another name";
            return Err(Failure::new(Exit::Usage, format!("{DEFINITIONS_DIRECTORY} {why}")));
        }
        let place = mount.path.join(&new_root);
        // An empty file may be a database that a program has only opened so far.
        if place.symlink_metadata().is_ok_and(|found| !found.is_file() || found.len() > 0) {
            return Err(RestoreError::Taken(place).into());
        }
        contents.keep_private_at(&new_root);
        contents.move_to(new_root);
    }
    Ok(())
}

/// A finished restore, which can be printed as text or JSON, and recorded in the cluster's history.
struct Report<'a> {
    contents: &'a Contents,
    /// The path within the mount that was asked for.
    root: &'a Path,
    /// The path to which its content was written.
    place: &'a Path,
    outcome: Outcome,
    notes: Vec<String>,
    at_ms: Option<i64>,
}

impl Report<'_> {
    /// Returns the result for `path`, which is the root of the restored contents or a database below it.
    fn result_for(&self, path: &Path) -> Restored {
        let Contents { items, joint, root, .. } = self.contents;
        let plan = match items.get(path) {
            Some(Item::Database(_, plan, _)) => Some(plan),
            _ => joint.plans.get(&DatabaseName::tree()),
        };
        let within = path.strip_prefix(root).unwrap_or(path);
        let text = |base: &Path| {
            base.iter().chain(within).collect::<PathBuf>().to_string_lossy().into_owned()
        };
        let below = items.range(path.to_owned()..).take_while(|(other, _)| other.starts_with(path));
        let skipped = self.outcome.skipped.iter().filter(|(other, _)| other.starts_with(path));
        Restored {
            database: Some(text(self.root)).filter(|text| !text.is_empty()).unwrap_or(".".into()),
            position: plan.map_or(Position::EMPTY, |plan| plan.position).to_string(),
            time_ms: match plan {
                Some(plan) if path != root => plan.time_ms,
                _ => joint.time_ms,
            },
            index: joint.index,
            at_ms: self.at_ms,
            bytes: below.map(|(_, item)| item.bytes()).sum(),
            resumed_bytes: self.outcome.resumed_bytes,
            file: text(self.place),
            undo_position: self.outcome.undo_positions.get(path).cloned(),
            undo_at: self.outcome.undo.map(|point| rfc3339(point.time_ms)),
            undo_entry: self.outcome.undo.map(|point| point.entry),
            notes: self.notes.clone(),
            skipped: skipped
                .map(|(path, why)| SkippedPath {
                    path: path.to_string_lossy().into_owned(),
                    why: why.clone(),
                })
                .collect(),
        }
    }

    /// Returns the result for each restored database.
    fn databases(&self) -> Vec<Restored> {
        let items = self.contents.items.iter();
        items
            .filter(|(_, item)| matches!(item, Item::Database(..)))
            .map(|(path, _)| self.result_for(path))
            .collect()
    }

    /// Records the restore in the cluster's history. A failure is only a warning, because the restore has happened
    /// anyway.
    fn note_in_history(&self, args: &Args) {
        let Restored { database, undo_position, undo_entry, .. } =
            self.result_for(&self.contents.root);
        let path =
            args.new_name.as_ref().map_or(database.clone(), |name| name.display().to_string());
        let into = args.new_name.as_ref().map_or_default(|_| format!(" into {path}"));
        let before = undo_entry
            .map(|entry| format!("state entry:{entry}"))
            .or(undo_position.map(|at| format!("position {at}")));
        let note = RestoreNote {
            text: format!("{database} was restored{into} {}", self.contents.as_of()),
            undo: before.map(|before| format!("to take that back, restore the {before}")),
            path,
        };
        if let Err(failure) = args.source.node.send_blocking(&NoteRestore { body: Json(note) }) {
            eprint_line(&format!(
                "warning: the restore is not in the history: {}",
                failure.message
            ));
        }
    }

    /// Returns the text for the user: what was restored, and the command that undoes it.
    fn describe(&self, args: &Args) -> String {
        let Restored { database, position, bytes, file, undo_position, undo_entry, .. } =
            self.result_for(&self.contents.root);
        let items = &self.contents.items;
        let as_of = self.contents.as_of();
        let bytes = size(bytes);
        let mut lines = vec![match items.get(&self.contents.root) {
            Some(Item::Database(..)) => {
                format!("{database} {as_of}, at {position}: {bytes} in {file}")
            }
            Some(item) if !item.is_directory() => format!("{database} {as_of}: {bytes} in {file}"),
            _ => {
                let databases = self.databases().len();
                let files = items.values().filter(|item| !item.is_directory()).count() - databases;
                format!(
                    "{database} {as_of}: {databases} databases and {files} files, {bytes} in {file}"
                )
            }
        }];
        let Outcome { written, later, .. } = self.outcome;
        if args.in_place && self.contents.is_directory() {
            lines.push(format!(
                "{written} of them were written, and {later} that were made later were removed"
            ));
        } else if args.all && later > 0 {
            lines.push(format!("{later} that were made later stay; litefs-py restore . --in-place removes them, too"));
        }
        lines.extend(self.notes.iter().cloned());
        let undo = undo_entry
            .map(|entry| format!("--at entry:{entry}"))
            .or(undo_position.map(|at| format!("--position {at}")));
        let how = if args.all { ". --in-place" } else { "with --in-place" };
        lines.extend(undo.map(|option| format!("To take it back, restore {how} {option}")));
        lines.iter().map(|line| printable(line) + "\n").collect()
    }
}
