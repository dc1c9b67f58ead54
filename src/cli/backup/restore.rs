//! `litefs-py restore`: restores a file, a database or a directory from the backup, to a local path or into the cluster.
//!
//! The crate `restore` does the downloading and writing. This file drives it:
//!
//! 1. [`run`] opens the backup (the [`Source`]), and chooses the state to restore. That is given by a time, a named
//!    restore point, an entry of the Raft log, or the *position* of a database (its transaction number and checksum).
//!    Downloads go into a [`Workspace`], a scratch directory that is kept after an outage, so that the same command can
//!    resume.
//! 2. [`restore`] finds the [`Contents`] that the path had in that state, and writes them to the [`Destination`].
//!    - A restore to a local path needs no running node.
//!    - A restore into the cluster writes through the mount, so it is replicated like any other change. It first backs up
//!      what it replaces, so that it can be undone. [`restore_into_mount`] stops the applications whose directories it
//!      touches.
//! 3. [`Report`] prints what was restored, and how to undo it.
//!
//! Ordinary files and directories are stored in an internal database, the *tree*.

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
    /// The path on the mount. Despite the field's name, it may be that of a file or a directory.
    database: String,
    /// The restored position. For a file or a directory, it is that of the tree.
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
    /// The restore has run, but a comparison afterwards has found that an application's directory differs from the backup.
    #[error("{}", .0.message)]
    Differs(Failure),
}

/// Runs the command, and keeps the downloads if it fails in a way that can be resumed.
pub fn run(args: &Args) -> Result<(), Failure> {
    // The path to restore, relative to the mount. It is empty for the whole mount.
    let root =
        mount_path::within(args.path.as_deref().unwrap_or(Path::new(".")), &args.source.node)?;
    // `--state` stands for `--at` if that could read the text, and otherwise for `--position`. A text that is neither goes
    // to `--at`, which reports the error.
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
        Some(path) => {
            // This removes a trailing slash.
            let path: PathBuf = path.components().collect();
            Destination::Path { staging: Workspace::beside(&path)?, path }
        }
        None => Destination::Mount(Box::new(LiveMount::open(&args.source)?.mount)),
    };
    // The workspace is named after the destination, so that a repeated command finds the earlier downloads.
    let workspace = Workspace::private(&match &destination {
        Destination::Path { path, .. } => std::env::current_dir().unwrap_or_default().join(path),
        Destination::Mount(mount) => mount.absolute_path(args.new_name.as_ref().unwrap_or(&root)),
    })?;

    let position = args.position.or(state_position);
    match restore(args, &source, &workspace, &destination, &root, at_ms, position) {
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
    /// A local file or directory. It is built in `staging`, a second workspace on the same file system, and then renamed.
    Path { staging: Workspace, path: PathBuf },
    /// The cluster, through this machine's mount.
    Mount(Box<Mount>),
}

/// Keeps the workspaces of a restore that can be resumed, and returns a failure that says where they are.
fn keep_downloads(error: RestoreError, workspace: Workspace, destination: Destination) -> Failure {
    // `keep` returns the path of a workspace, unless it is empty.
    let staging = match destination {
        Destination::Path { staging, .. } => staging.keep(),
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
    // Looking up a database's owner can mean downloading a large tree, so it is done only for something that the restore
    // creates on the mount. A database that exists there keeps its owner.
    let needs_owner =
        matches!(destination, Destination::Mount(mount) if !mount.databases.contains_key(root));
    let owner = if needs_owner { Owner::Needed } else { Owner::NotNeeded };
    let mut contents = find(source, workspace, root, at_ms, position, owner)?;
    // This warns if the backup has no common state of all databases for that time.
    warn_of_time(source, &contents.joint);

    // Write the contents.
    let (written_to, outcome, notes) = match destination {
        Destination::Path { staging, path } => {
            if !contents.is_directory() {
                NewFile::check_name(path, args.force)?;
            }
            // The directories above the original may have kept other users out. The copy's own mode has to do that now.
            contents.keep_private_outside(args.source.mount_ancestor_permissions());
            let outcome = copy_out(source, &contents, staging, path, args.force)?;
            (path.clone(), outcome, Vec::new())
        }
        Destination::Mount(mount) => {
            check_and_relocate(&mut contents, mount, args)?;
            // This downloads what differs from the mount, while the applications still run.
            let prepared = InPlace::prepare(source, &contents, workspace, mount)?;
            let (outcome, notes) = restore_into_mount(prepared, &contents, mount, args)?;
            (mount.path.iter().chain(&contents.root).collect(), outcome, notes)
        }
    };

    // With `--skip-damaged`, the command fails at the end if it has left anything out. If it has left out the very path
    // that was asked for, there is nothing to report before that.
    let skipped_failure = Failure::new(Exit::Data, damage_lines(&outcome.skipped).join("\n"));
    if outcome.skipped.contains_key(&contents.root) {
        return Err(skipped_failure.into());
    }
    contents.items.retain(|path, _| !outcome.skipped.contains_key(path));

    let report = Report {
        contents: &contents,
        requested_path: root,
        written_to: &written_to,
        outcome,
        notes,
        at_ms,
    };
    if matches!(destination, Destination::Mount(_)) {
        report.note_in_history(args);
    }
    print(&match (args.json, args.all) {
        (true, true) => json(&report.databases())?,
        (true, false) => json(&report.result_for(&contents.root))?,
        (false, _) => report.describe(args),
    })?;
    if report.outcome.skipped.is_empty() { Ok(()) } else { Err(skipped_failure.into()) }
}

/// Writes a prepared restore into the mount, while the applications whose directories it changes are stopped.
///
/// Afterwards the applications start on the restored data. If the restore stops halfway or leaves wrong content, they get
/// their earlier data back. Returns the outcome, and the notes for the user about the applications.
fn restore_into_mount(
    mut prepared: InPlace<'_>,
    contents: &Contents,
    mount: &Mount,
    args: &Args,
) -> Result<(Outcome, Vec<String>), Error> {
    let root = &contents.root;
    let node = &args.source.node;

    // Announce the restore to the cluster, for each affected application. The cluster then starts them again even if this
    // process dies. `local_node::open` returns the context through which one application is controlled.
    let status = node.send_blocking(&GetStatus {})?;
    let contexts = affected_by(&status, root)
        .map(|application| local_node::open(node, &application.name))
        .collect::<Result<Vec<_>, _>>()?;
    let affected = Affected::begin(&contexts, &status).map_err(Failure::from)?;
    let restored_ms = contents.joint.time_ms;
    let notes = affected.notes(restored_ms);

    // Back up their present data. If that fails and data would be replaced, refuse before anything is stopped. Without
    // affected applications this does nothing, and `prepared.run` makes the backup and the same check.
    let undo_backup = affected.back_up().map_err(Failure::from);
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

    // Stop the applications.
    let has_backup = undo_backup.is_ok();
    if let Err(failure) = affected.pause(restored_ms, has_backup).map_err(Failure::from) {
        affected.cancel(&failure.message);
        return Err(failure.into());
    }

    // Write the contents, and compare the applications' directories with the backup.
    let write = || {
        // The mount is read again, because the applications may have changed it until they stopped.
        let mut live = LiveMount::open(&args.source)?;
        if args.in_place && matches!(contents.items.get(root), Some(Item::Database(..))) {
            // An SQLite file that the mount still treats as an ordinary file is first converted into a database, so that
            // one transaction can replace it.
            live = live.with_database(root)?;
        }
        // `removes` concerns the files that were created after the restored state. `is_new` requires an unused path.
        let options =
            Options { force: args.force, removes: !args.all, is_new: args.new_name.is_some() };
        // The second argument is what backs up the replaced content.
        let outcome = prepared.run(&live.mount, &live, options)?;
        affected
            .compare(&mut prepared, options.removes)
            .map_err(|error| Error::Differs(error.into()))?;
        Ok(outcome)
    };
    // `while_writing` calls `write` only while this process holds its lease on each application, and fails otherwise.
    let restored: Result<_, Error> = match affected.while_writing(write) {
        Ok(result_of_write) => result_of_write,
        Err(lease_error) => Err(Error::Command(lease_error.into())),
    };

    // Start the applications again.
    match &restored {
        Ok(_) => affected.start_all().map_err(Failure::from)?,
        // The data may be a mixture of two states, so the earlier data are brought back first.
        Err(error @ (Error::Restore(RestoreError::Incomplete { .. }) | Error::Differs(_))) => {
            affected.take_back(&error.to_string());
        }
        // Nothing was changed.
        Err(error) => affected.cancel(&error.to_string()),
    }
    Ok((restored?, notes))
}

/// Checks that the mount can take the contents. With `--as`, it also checks that new path, and changes the paths in
/// `contents` to it.
fn check_and_relocate(contents: &mut Contents, mount: &Mount, args: &Args) -> Result<(), Failure> {
    if contents.root == Path::new(DatabaseName::TREE) {
        let why = "is not an application's database; restore a directory by its path, or use --all";
        return Err(Failure::new(Exit::Usage, format!("{} {why}", DatabaseName::TREE)));
    }
    // With LiteFS as the replication engine, the mount holds only databases.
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
        let new_path = mount.path.join(&new_root);
        // The path must be unused. An empty file counts as unused: it may be a database that a program has only opened.
        if new_path
            .symlink_metadata()
            .is_ok_and(|existing| !existing.is_file() || existing.len() > 0)
        {
            return Err(RestoreError::Taken(new_path).into());
        }
        // The copy must not be readable by users whom the directories above the original have kept out.
        contents.keep_private_at(&new_root);
        contents.move_to(new_root);
    }
    Ok(())
}

/// A finished restore, which can be printed as text or JSON, and recorded in the cluster's history.
struct Report<'a> {
    contents: &'a Contents,
    /// The path within the mount that was asked for. With `--as`, `contents.root` is the new path instead.
    requested_path: &'a Path,
    /// The local path, or the absolute path on the mount, to which the content was written.
    written_to: &'a Path,
    outcome: Outcome,
    /// The remarks for the user about the affected applications.
    notes: Vec<String>,
    /// The time that `--at` was understood as.
    at_ms: Option<i64>,
}

impl Report<'_> {
    /// Returns the result for `path`, which is the root of the restored contents or a database below it.
    fn result_for(&self, path: &Path) -> Restored {
        let Contents { items, joint, root, .. } = self.contents;
        // The plan says from which state a database was restored. Anything else has the state of the tree.
        let plan = match items.get(path) {
            Some(Item::Database(_, plan, _)) => Some(plan),
            _ => joint.plans.get(&DatabaseName::tree()),
        };
        // `path` is reported both below the requested path and below the destination.
        let relative = path.strip_prefix(root).unwrap_or(path);
        let path_below = |base: &Path| {
            base.iter().chain(relative).collect::<PathBuf>().to_string_lossy().into_owned()
        };
        let original_path = path_below(self.requested_path);
        let items_below =
            items.range(path.to_owned()..).take_while(|(other, _)| other.starts_with(path));
        let skipped = self.outcome.skipped.iter().filter(|(other, _)| other.starts_with(path));
        Restored {
            database: if original_path.is_empty() { ".".into() } else { original_path },
            position: plan.map_or(Position::EMPTY, |plan| plan.position).to_string(),
            // A database below the root has the time of its own state, and the root that of the whole restore.
            time_ms: match plan {
                Some(plan) if path != root => plan.time_ms,
                _ => joint.time_ms,
            },
            index: joint.index,
            at_ms: self.at_ms,
            bytes: items_below.map(|(_, item)| item.bytes()).sum(),
            resumed_bytes: self.outcome.resumed_bytes,
            file: path_below(self.written_to),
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
        let replaced_state = undo_entry
            .map(|entry| format!("state entry:{entry}"))
            .or(undo_position.map(|position| format!("position {position}")));
        let note = RestoreNote {
            text: format!("{database} was restored{into} {}", self.contents.as_of()),
            undo: replaced_state.map(|state| format!("to take that back, restore the {state}")),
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
        // `later` counts the files and databases that were created after the restored state.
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
            .or(undo_position.map(|position| format!("--position {position}")));
        let how = if args.all { ". --in-place" } else { "with --in-place" };
        lines.extend(undo.map(|option| format!("To take it back, restore {how} {option}")));
        lines.iter().map(|line| printable(line) + "\n").collect()
    }
}
