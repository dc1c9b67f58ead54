//! `litefs-py backup list`: shows what can be restored. It reads the backup directly, and needs no running node.
//!
//! There are three kinds of listing:
//!
//! - The *timelines* of the databases. A timeline is one unbroken history of a database in the backup, and the database
//!   can be restored to any time within it. This is the default, for all databases or for the one that the path names.
//! - The *kept states*, which are the daily, weekly, monthly and named restore points that outlive the timelines.
//! - The files, directories and databases at a path, as of some time. This is chosen by `--at`, or by a path that is
//!   not a database.

use std::path::Path;

use serde::Serialize;

use super::source::SourceArgs;
use super::time::{OutputFormat, open_and_resolve_at};
use crate::output::{eprint_line, json, or_dash, print, size, table, utc};
use crate::{Failure, mount_path};
use litefs_py_backup::{BackupError, KeptState};
use litefs_py_base::DatabaseName;
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;
use litefs_py_base::console::{BackupContents, BackupEntry, EntryKind, KeptPoint};
use litefs_py_restore::{Contents, Item, RestoreError, Source, Workspace, database_name};

/// One timeline of a database, as `--json` prints it.
#[derive(Serialize)]
struct ListedTimeline<'a> {
    database: &'a DatabaseName,
    /// The start, in milliseconds since 1970.
    from_ms: i64,
    /// The end, or null if it has the newest state.
    until_ms: Option<i64>,
    /// Whether the database was deleted or excluded then.
    deleted: bool,
    /// Where `litestream restore` finds it.
    url: String,
}

/// Lists the timelines or the contents of a path, whichever the arguments ask for.
pub fn list(
    args: &SourceArgs,
    path: Option<&Path>,
    at: Option<&str>,
    as_json: bool,
) -> Result<(), Failure> {
    // `root` is the path relative to the mount, and is empty for the whole mount. `source` is the opened backup.
    let root = mount_path::within(path.unwrap_or(Path::new(".")), &args.node)?;
    let (source, at_ms) = open_and_resolve_at(at, args, OutputFormat::from_json_flag(as_json))?;
    // This is `Some` if the path names a database that the backup has.
    let database =
        database_name(&root).filter(|name| source.catalog.databases().contains_key(name));
    let wants_timelines = at_ms.is_none() && (path.is_none() || database.is_some());
    if wants_timelines {
        return list_timelines(
            &source,
            |name| database.as_ref().is_none_or(|only| only == name),
            as_json,
        );
    }

    // The directory entries are in an internal database, which is downloaded into this scratch directory. Its name is
    // random, so that no other command shares it.
    let workspace = Workspace::private(&rand::random::<u64>())?;
    let (mut contents, older) = read_contents_or_older(&source, &workspace, &root, at_ms)?;
    // The definitions of the applications are internal files, so a listing of the whole mount leaves them out.
    if root.as_os_str().is_empty() {
        contents.items.retain(|path, _| !path.starts_with(DEFINITIONS_DIRECTORY));
    }
    if !contents.items.is_empty() {
        list_contents(&source, &contents, older, as_json)
    } else if at_ms.is_none() && as_json {
        // Programs run `backup list --json NAME` to ask whether a database has a backup. So they get an empty list of
        // timelines instead of a failure.
        print(&json(&Vec::<ListedTimeline<'_>>::new())?)
    } else {
        Err(source.not_found(&root, at_ms).into())
    }
}

/// Reads what `root` held at a time. If the backup has only an older state, a restore refuses. A listing changes
/// nothing, so this returns that state with a warning, and with the reason as the second value.
fn read_contents_or_older(
    source: &Source,
    workspace: &Workspace,
    root: &Path,
    at_ms: Option<i64>,
) -> Result<(Contents, Option<String>), Failure> {
    let read = |at_ms| Contents::for_time(source, workspace, root, at_ms);
    match read(at_ms) {
        Err(RestoreError::Backup(BackupError::OnlyOlderState { time_ms, why })) => {
            eprint_line(&format!("warning: this is an older state than was asked for: {why}"));
            Ok((read(Some(time_ms))?, Some(why.to_string())))
        }
        contents => Ok((contents?, None)),
    }
}

/// Prints the timelines of the databases that `is_listed` selects. The text form adds the kept states.
fn list_timelines(
    source: &Source,
    is_listed: impl Fn(&DatabaseName) -> bool,
    as_json: bool,
) -> Result<(), Failure> {
    let mut listed = Vec::new();
    for (database, history) in source.catalog.databases().iter().filter(|(name, _)| is_listed(name))
    {
        listed.extend(history.spans().map(|(timeline, until_ms)| ListedTimeline {
            database,
            from_ms: timeline.began_ms,
            until_ms,
            deleted: timeline.ended_ms.is_some(),
            url: source.target.url_of(&timeline.directory(database)),
        }));
    }
    if as_json {
        return print(&json(&listed)?);
    }
    let rows = listed.into_iter().map(|timeline| {
        let until = timeline.until_ms.map_or("now".to_owned(), utc)
            + if timeline.deleted { ", deleted" } else { "" };
        [timeline.database.to_string(), utc(timeline.from_ms), until, timeline.url]
    });
    print(&table(["DATABASE", "FROM", "UNTIL", "URL FOR LITESTREAM"], &rows.collect::<Vec<_>>()))?;
    let kept = kept_points(source);
    if kept.is_empty() { Ok(()) } else { print(&format!("\n{}", kept_table(&kept))) }
}

/// Prints only the kept states, for `--kept`.
pub fn list_kept(args: &SourceArgs, as_json: bool) -> Result<(), Failure> {
    let kept = kept_points(&args.open()?);
    print(&if as_json { json(&kept)? } else { kept_table(&kept) })
}

/// Returns the kept states of the backup, in the form of the API.
fn kept_points(source: &Source) -> Vec<KeptPoint> {
    let point = |state: &KeptState| KeptPoint {
        time_ms: state.time_ms,
        until_ms: state.until_ms,
        names: state.names.iter().cloned().collect(),
        damaged: source.catalog.is_damaged(state),
    };
    source.catalog.summary.kept.iter().map(point).collect()
}

fn kept_table(kept: &[KeptPoint]) -> String {
    let row = |point: &KeptPoint| {
        let names = or_dash(Some(point.names.join(", ")).filter(|names| !names.is_empty()));
        [
            utc(point.time_ms),
            utc(point.until_ms),
            names + if point.damaged { " (damaged)" } else { "" },
        ]
    };
    table(["KEPT STATE", "UNCHANGED UNTIL", "NAME"], &kept.iter().map(row).collect::<Vec<_>>())
}

/// Prints what a path held, like `ls -l`. `older` is the reason if this is an older state than was asked for.
fn list_contents(
    source: &Source,
    contents: &Contents,
    older: Option<String>,
    as_json: bool,
) -> Result<(), Failure> {
    let entries = contents.items.iter().map(|(path, item)| {
        let kind = match item {
            Item::Database(..) => EntryKind::Database,
            Item::Entry(entry) if entry.is_file() => EntryKind::File,
            _ if item.is_directory() => EntryKind::Directory,
            _ => EntryKind::Link,
        };
        // The owner, the mode and the time. An imported database, or a directory that only holds one, has none.
        let entry = item.entry();
        BackupEntry {
            path: path.to_string_lossy().into_owned(),
            kind,
            bytes: item.bytes(),
            uid: entry.map(|entry| entry.permissions.uid),
            gid: entry.map(|entry| entry.permissions.gid),
            mode: entry.map(|entry| entry.permissions.mode & 0o7777),
            modified_ms: match entry {
                Some(entry) if kind != EntryKind::Database => {
                    Some(entry.mtime_ns.div_euclid(1_000_000))
                }
                _ => None,
            },
        }
    });
    if as_json {
        let cluster_state = &contents.joint_plan;
        let (time_ms, index) = (cluster_state.time_ms, cluster_state.index);
        return print(&json(&BackupContents {
            time_ms,
            index,
            entries: entries.collect(),
            older,
            kept: kept_points(source),
        })?);
    }
    let rows = entries.map(|entry| {
        // `table` replaces the control characters that a name may contain.
        let path = entry.path.clone();
        [
            format!("{:?}", entry.kind).to_lowercase(),
            or_dash(entry.mode.map(|mode| format!("{mode:04o}"))),
            or_dash(entry.uid.zip(entry.gid).map(|(uid, gid)| format!("{uid}:{gid}"))),
            size(entry.bytes),
            or_dash(entry.modified_ms.map(utc)),
            path,
        ]
    });
    let rows =
        table(["KIND", "MODE", "OWNER", ">SIZE", "MODIFIED", "PATH"], &rows.collect::<Vec<_>>());
    print(&format!("{}:\n{rows}", contents.as_of()))
}
