//! `litefs-py restore`: restores a file, a database or a directory from the backup, to a local path or into the cluster.
//!
//! The crate `restore` does the downloading and writing. [`run`] drives it:
//!
//! 1. It opens the backup (the [`Source`]), and finds the [`WantedState`]: a time, or the *position* of a database (its
//!    transaction number and checksum).
//! 2. It looks up what the path held in that state, and writes that where the [`Mode`] says. A local copy needs no running
//!    node. The other modes write into the cluster, with [`into_mount`].
//! 3. A [`Report`] says what was restored, and how to undo it.
//!
//! Downloads go into a [`Workspace`], a scratch directory that is kept after an outage, so that the same command can resume.

mod into_mount;
mod report;

use std::path::{Path, PathBuf};

use super::failure::{damage_lines, with_advice};
use super::live_mount::LiveMount;
use super::source::SourceArgs;
use super::time::{self, OutputFormat, is_valid_at, open_and_resolve_at};
use crate::export::NewFile;
use crate::output::{json, print};
use crate::{Exit, Failure, mount_path};
use litefs_py_backup::Wanted;
use litefs_py_base::{Checksum, Txid};
use litefs_py_restore::{
    Mount, OwnerLookup, RestoreError, Source, Workspace, copy_out, find, warn_if_no_common_state,
};
use report::Report;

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
    /// The value of either --at or --position. The node's web page has one field for both, and passes it here.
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

/// Where a restore writes. clap requires exactly one of the four options.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode<'a> {
    /// `DESTINATION`: to a path outside the cluster.
    LocalCopy(&'a Path),
    /// `--in-place`: over the original. Files that were created later are removed.
    InPlace,
    /// `--as`: to an unused path on the mount.
    NewPath(&'a Path),
    /// `--all`: over the whole mount. Files that were created later stay.
    All,
}

impl Args {
    fn mode(&self) -> Mode<'_> {
        match (&self.destination, &self.new_name) {
            (Some(path), _) => Mode::LocalCopy(path),
            (None, Some(path)) => Mode::NewPath(path),
            (None, None) if self.in_place => Mode::InPlace,
            (None, None) => Mode::All,
        }
    }
}

/// The state to restore. With neither field, it is the newest.
#[derive(Clone, Copy)]
struct WantedState {
    at_ms: Option<i64>,
    /// The transaction number of `--position`, perhaps with a checksum.
    position: Option<Wanted>,
}

/// Reads `--at`, `--position` or `--state`, and opens the backup that has that state.
fn open_backup(args: &Args) -> Result<(Source, WantedState), Failure> {
    let (at, position) = match args.state.as_deref() {
        None => (args.at.as_deref(), args.position),
        Some(text) if is_valid_at(text, &args.source) => (Some(text), None),
        Some(text) => match parse_position(text) {
            Ok(position) => (None, Some(position)),
            // A text that is neither gets the error message of `--at`.
            Err(InvalidPosition) => (Some(text), None),
        },
    };
    let (source, at_ms) =
        open_and_resolve_at(at, &args.source, OutputFormat::from_json_flag(args.json))?;
    Ok((source.for_restore(args.skip_damaged), WantedState { at_ms, position }))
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

/// Why a restore has failed. The downloads are kept only after some errors of `Restore`.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Command(#[from] Failure),
    /// The restore has run, but an application's directory differs from the backup afterwards. [`into_mount::restore`]
    /// then gives the applications their earlier data back.
    #[error("{}", .0.message)]
    Differs(Failure),
}

/// Runs the command, and keeps the downloads if it fails in a way that can be resumed.
pub fn run(args: &Args) -> Result<(), Failure> {
    // The path to restore, relative to the mount. It is empty for the whole mount.
    let requested_path =
        mount_path::within(args.path.as_deref().unwrap_or(Path::new(".")), &args.source.node)?;
    let (source, wanted) = open_backup(args)?;
    let destination = Destination::open(args)?;
    // The workspace is named after the destination, so that a repeated command finds the earlier downloads.
    let workspace = Workspace::private(&match &destination {
        Destination::Local { path, .. } => std::env::current_dir().unwrap_or_default().join(path),
        Destination::Mount(mount) => {
            mount.absolute_path(args.new_name.as_ref().unwrap_or(&requested_path))
        }
    })?;

    match restore(args, &source, &workspace, &destination, &requested_path, wanted) {
        Ok(()) => Ok(()),
        Err(Error::Restore(error)) if error.can_resume() => {
            Err(keep_downloads(error, workspace, destination))
        }
        Err(Error::Restore(error)) => Err(error.into()),
        Err(Error::Command(failure) | Error::Differs(failure)) => Err(failure),
    }
}

/// The opened place that a restore writes to.
enum Destination {
    /// A local file or directory. It is built in `staging`, a second workspace on the same file system, and then renamed.
    Local { staging: Workspace, path: PathBuf },
    /// The cluster, through this machine's mount.
    Mount(Box<Mount>),
}

impl Destination {
    fn open(args: &Args) -> Result<Self, Failure> {
        let Mode::LocalCopy(path) = args.mode() else {
            return Ok(Self::Mount(Box::new(LiveMount::open(&args.source)?.mount)));
        };
        // This removes a trailing slash.
        let path: PathBuf = path.components().collect();
        Ok(Self::Local { staging: Workspace::beside(&path)?, path })
    }
}

/// Keeps the workspaces of a restore that can be resumed, and returns a failure that says where they are.
fn keep_downloads(error: RestoreError, workspace: Workspace, destination: Destination) -> Failure {
    // `keep` returns the path of a workspace, unless it is empty.
    let staging = match destination {
        Destination::Local { staging, .. } => staging.keep(),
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

/// Restores `requested_path`, a path within the mount, and prints the result.
fn restore(
    args: &Args,
    source: &Source,
    workspace: &Workspace,
    destination: &Destination,
    requested_path: &Path,
    wanted: WantedState,
) -> Result<(), Error> {
    let WantedState { at_ms, position } = wanted;
    // Looking up a database's owner can mean downloading a large tree of files, so it is required only for a database
    // that the restore creates on the mount. One that is replaced keeps its owner.
    let needs_owner = match (destination, args.mode()) {
        (Destination::Local { .. }, _) => false,
        (Destination::Mount(_), Mode::NewPath(_)) => true,
        (Destination::Mount(mount), _) => !mount.databases.contains_key(requested_path),
    };
    let owner = if needs_owner { OwnerLookup::Always } else { OwnerLookup::IfCheap };
    let mut contents = find(source, workspace, requested_path, at_ms, position, owner)?;
    let cluster_state = &contents.joint_plan;
    warn_if_no_common_state(source, cluster_state);

    // Write the contents.
    let (written_to, outcome, notes) = match destination {
        Destination::Local { staging, path } => {
            if !contents.is_directory() {
                NewFile::check_name(path, args.force)?;
            }
            // The directories above the original may have kept other users out. The copy's own mode has to do that now.
            contents.keep_private_outside(args.source.mount_ancestor_permissions());
            let outcome = copy_out(source, &contents, staging, path, args.force)?;
            (path.clone(), outcome, Vec::new())
        }
        Destination::Mount(mount) => {
            // With `--as`, this changes the paths in `contents` to the new name.
            into_mount::check_and_relocate(&mut contents, mount, args)?;
            let (outcome, notes) = into_mount::restore(source, workspace, &contents, mount, args)?;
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
        requested_path,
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
