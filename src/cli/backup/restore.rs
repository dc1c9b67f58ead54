//! `litefs-py restore`: restores a file, a database or a directory, to a new place or into the cluster.

use std::cell::Cell;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::applications::Stopped;
use super::contents::{Contents, Item, database_name, warn_of_time};
use super::copy_out::copy_out;
use super::in_place::{InPlace, Options, Outcome, name_is_taken};
use super::live_mount::LiveMount;
use super::source::{Source, SourceArgs};
use super::time::{self, read_time};
use crate::backup::{BackupError, Wanted};
use crate::cli::output::{json, print, size, utc};
use crate::cli::{Exit, Failure};
use crate::core::{Checksum, DatabaseName, Position, Txid};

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
    #[arg(long, value_name = "POSITION", value_parser = position, conflicts_with = "at")]
    position: Option<Wanted>,
    #[command(flatten)]
    source: SourceArgs,
    /// Overwrite an existing file, or replace data in the cluster even if it cannot be backed up first.
    #[arg(long)]
    force: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Serialize)]
struct Restored {
    /// The path on the mount.
    database: String,
    /// The restored position. For a file or a directory, it is that of the tree.
    position: String,
    /// When the cluster had this state: milliseconds since 1970.
    time_ms: i64,
    /// The entry of the log; null for one database, and if the backup has no moment for that time.
    index: Option<u64>,
    /// How `--at` was read.
    at_ms: Option<i64>,
    bytes: u64,
    /// How many bytes an earlier attempt had restored.
    resumed_bytes: u64,
    file: String,
    /// The position of a database that was replaced. A restore to it undoes this one.
    undo_position: Option<String>,
    /// A restore to this time undoes the restore of a file or a directory.
    undo_at: Option<String>,
}

#[derive(Debug, thiserror::Error)]
#[error("write it as litefs-py databases shows it")]
struct InvalidPosition;

fn position(text: &str) -> Result<Wanted, InvalidPosition> {
    let number = |digits| u64::from_str_radix(digits, 16).map_err(|_| InvalidPosition);
    Ok(match text.trim().split_once('/') {
        Some((txid, checksum)) => {
            Wanted::Position(Txid(number(txid)?), Some(Checksum(number(checksum)?)))
        }
        None => Wanted::Position(Txid(number(text.trim())?), None),
    })
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let at_ms = args.at.as_deref().map(|text| read_time(text, args.json)).transpose()?;
    let root = args.source.path_on_mount(args.path.as_deref().unwrap_or(Path::new(".")))?;
    let source = args.source.open()?;
    let mount = args.destination.is_none().then(|| LiveMount::open(&args.source)).transpose()?;
    let needs_owner = mount.as_ref().is_some_and(|mount| !mount.databases.contains_key(&root));
    let mut contents = find(&source, &root, at_ms, args.position, needs_owner)?;
    warn_of_time(&source, &contents.joint, at_ms);
    let (place, outcome) = match (mount, &args.destination) {
        (Some(mount), _) => with_applications_stopped(&source, &mut contents, mount, args)?,
        (None, to) => {
            let to = to.clone().unwrap_or_default();
            let resumed_bytes = copy_out(&source, &contents, &to, args.force)?;
            (to, Outcome { resumed_bytes, ..Outcome::default() })
        }
    };
    let report = Report { contents: &contents, root: &root, place: &place, outcome, at_ms };
    print(&match (args.json, args.all) {
        (true, true) => json(&report.databases())?,
        (true, false) => json(&report.of(&contents.root))?,
        (false, _) => report.describe(args),
    })
}

/// Finds what the path held. A single database needs no recorded moment, so more of its states can be restored.
fn find(
    source: &Source,
    root: &Path,
    at_ms: Option<i64>,
    position: Option<Wanted>,
    needs_owner: bool,
) -> Result<Contents, Failure> {
    let wanted = at_ms.map(Wanted::At).or(position).unwrap_or(Wanted::Newest);
    let (name, mut absence) = (database_name(root), None);
    if let Some(name) = &name {
        match source.plan(name, wanted) {
            Err(error) if error.is_absence() && position.is_none() => absence = Some(error),
            plan => {
                let plan = plan?;
                let at_ms = position.map(|_| plan.time_ms).or(at_ms);
                return Contents::of_database(source, name, plan, at_ms, needs_owner);
            }
        }
    } else if position.is_some() {
        let why = "--position is for one database; restore a file or a directory with --at";
        return Err(Failure::new(Exit::Usage, why));
    }
    let contents = Contents::read(source, root, at_ms)?;
    if !contents.items.is_empty() {
        return Ok(contents);
    }
    let deleted_ms =
        name.as_ref().and_then(|name| source.catalog.databases().get(name)?.lines.last()?.ended_ms);
    match (name, deleted_ms, absence) {
        (Some(name), Some(deleted_ms), _) if at_ms.is_none() => {
            let plan = source.plan(&name, Wanted::At(deleted_ms - 1))?;
            Contents::of_database(source, &name, plan, Some(deleted_ms - 1), needs_owner)
        }
        (_, _, Some(error @ (BackupError::Deleted { .. } | BackupError::TooEarly { .. }))) => {
            Err(error.into())
        }
        _ => Err(source.lacks(root, at_ms)),
    }
}

/// Restores into the cluster, and returns the path of the result.
fn with_applications_stopped(
    source: &Source,
    contents: &mut Contents,
    mut mount: LiveMount<'_>,
    args: &Args,
) -> Result<(PathBuf, Outcome), Failure> {
    choose_place(contents, &mount, args)?;
    let (root, has_begun) = (&contents.root, Cell::new(false));
    let stopped = Stopped::stop_for(&args.source.node, root)?;
    let restore = || {
        if !stopped.names.is_empty() {
            // The applications have written since the mount was looked at.
            mount = mount.reopen()?;
        }
        if args.in_place && matches!(contents.items.get(root), Some(Item::Database(..))) {
            mount = mount.with_database(root)?;
        }
        let options =
            Options { force: args.force, removes: !args.all, is_new: args.new_name.is_some() };
        let outcome =
            InPlace { source, contents, mount: &mount, options, has_begun: &has_begun }.run()?;
        Ok((mount.path.iter().chain(root).collect(), outcome))
    };
    let restored = restore();
    if restored.is_err() && has_begun.get() {
        stopped.leave_stopped();
        return restored;
    }
    let started = stopped.start();
    restored.and_then(|restored| started.map(|()| restored))
}

/// Checks that the mount can take the contents, and moves them to the path of `--as`.
fn choose_place(
    contents: &mut Contents,
    mount: &LiveMount<'_>,
    args: &Args,
) -> Result<(), Failure> {
    if contents.root == Path::new(DatabaseName::TREE) {
        let why = "is not an application's database; restore a directory by its path, or use --all";
        return Err(Failure::new(Exit::Usage, format!("{} {why}", DatabaseName::TREE)));
    }
    if !mount.config.has_files()
        && contents.items.values().any(|item| !matches!(item, Item::Database(..)))
    {
        let why = "this mount holds no directories and files; set mount.files, or restore to a plain directory";
        return Err(Failure::new(Exit::Config, why));
    }
    if let Some(new_name) = &args.new_name {
        let new_root = args.source.path_on_mount(new_name)?;
        let place = mount.path.join(&new_root);
        // An empty file may be a database that a program has only opened so far.
        if place.symlink_metadata().is_ok_and(|found| !found.is_file() || found.len() > 0) {
            return Err(name_is_taken(&place));
        }
        contents.move_to(new_root);
    }
    Ok(())
}

struct Report<'a> {
    contents: &'a Contents,
    /// The path that was asked for, and where its content is now.
    root: &'a Path,
    place: &'a Path,
    outcome: Outcome,
    at_ms: Option<i64>,
}

impl Report<'_> {
    fn of(&self, path: &Path) -> Restored {
        let Contents { items, joint, root, .. } = self.contents;
        let plan = match items.get(path) {
            Some(Item::Database(_, plan, _)) => Some(plan),
            _ => joint.plans.get(&DatabaseName::of_tree()),
        };
        let within = path.strip_prefix(root).unwrap_or(path);
        let text = |base: &Path| {
            base.iter().chain(within).collect::<PathBuf>().to_string_lossy().into_owned()
        };
        let below = items.range(path.to_owned()..).take_while(|(other, _)| other.starts_with(path));
        Restored {
            database: Some(text(self.root)).filter(|text| !text.is_empty()).unwrap_or(".".into()),
            position: plan.map_or(Position::EMPTY, |plan| plan.position).to_string(),
            time_ms: plan.filter(|_| path != root).map_or(joint.time_ms, |plan| plan.time_ms),
            index: joint.index,
            at_ms: self.at_ms,
            bytes: below.map(|(_, item)| item.bytes()).sum(),
            resumed_bytes: self.outcome.resumed_bytes,
            file: text(self.place),
            undo_position: self.outcome.undo_positions.get(path).cloned(),
            undo_at: self.outcome.undo_ms.map(|ms| utc(ms).replace(' ', "T")),
        }
    }

    fn databases(&self) -> Vec<Restored> {
        let items = self.contents.items.iter();
        items
            .filter(|(_, item)| matches!(item, Item::Database(..)))
            .map(|(path, _)| self.of(path))
            .collect()
    }

    fn describe(&self, args: &Args) -> String {
        let Restored { database, position, bytes, file, undo_position, undo_at, .. } =
            self.of(&self.contents.root);
        let (items, as_of, bytes) = (&self.contents.items, self.contents.as_of(), size(bytes));
        let mut lines = vec![match items.get(&self.contents.root) {
            Some(Item::Database(..)) => {
                format!("{database} {as_of}, at {position}: {bytes} in {file}")
            }
            Some(item) if !item.is_folder() => format!("{database} {as_of}: {bytes} in {file}"),
            _ => {
                let databases = self.databases().len();
                let files = items.values().filter(|item| !item.is_folder()).count() - databases;
                format!(
                    "{database} {as_of}: {databases} databases and {files} files, {bytes} in {file}"
                )
            }
        }];
        let Outcome { written, later, .. } = self.outcome;
        if args.in_place && self.contents.is_folder() {
            lines.push(format!(
                "{written} of them were written, and {later} that were made later were removed"
            ));
        } else if args.all && later > 0 {
            lines.push(format!("{later} that were made later stay; litefs-py restore . --in-place removes them, too"));
        }
        let undo = undo_at
            .map(|at| format!("--at {at}"))
            .or(undo_position.map(|at| format!("--position {at}")));
        let how = if args.all { ". --in-place" } else { "with --in-place" };
        lines.extend(undo.map(|option| format!("To take it back, restore {how} {option}")));
        lines.join("\n") + "\n"
    }
}
