//! Reports a finished `litefs-py restore`: as text or JSON for the user, and as a note in the cluster's history.
//!
//! Each form says what was restored, as of when, and how to undo it. A state is named by an entry of the Raft log, or for
//! a single database by its *position*, which is its transaction number and checksum. Ordinary files and directories
//! are stored in an internal database, the *tree*, and have its position.

use std::path::{Path, PathBuf};

use serde::Serialize;

use super::{Args, Mode};
use crate::output::{eprint_line, printable, size};
use litefs_py_api::requests::{Json, NoteRestore};
use litefs_py_base::console::{RestoreNote, SkippedPath};
use litefs_py_base::date::rfc3339;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_restore::{Contents, Item, Outcome};

/// The result for one path, as `--json` prints it.
#[derive(Serialize)]
pub struct Restored {
    /// The original's path on the mount, which may also be that of a file or a directory.
    #[serde(rename = "database")]
    original: String,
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

/// A finished restore, which can be printed as text or JSON, and recorded in the cluster's history.
pub struct Report<'a> {
    pub contents: &'a Contents,
    /// The path within the mount that was asked for. With `--as`, `contents.root` is the new path instead.
    pub requested_path: &'a Path,
    /// The local path, or the absolute path on the mount, to which the content was written.
    pub written_to: &'a Path,
    pub outcome: Outcome,
    /// The remarks for the user about the affected applications.
    pub notes: Vec<String>,
    /// The time that `--at` was understood as.
    pub at_ms: Option<i64>,
}

impl Report<'_> {
    /// Returns the result for `path`, which is the root of the restored contents or a database below it.
    ///
    /// After `restore shop --as copy`, the root is `copy`. For the path `copy/shop.db`, the result then has the
    /// `original` `shop/shop.db`, and the `file` `/litefs/copy/shop.db`.
    pub fn result_for(&self, path: &Path) -> Restored {
        let Contents { items, joint_plan: restored_state, root, .. } = self.contents;
        // A database's plan has the position and the time to which it was restored. Anything else has the tree's.
        let plan = match items.get(path) {
            Some(Item::Database(_, plan, _)) => Some(plan),
            _ => restored_state.plans.get(&DatabaseName::tree()),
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
            original: if original_path.is_empty() { ".".into() } else { original_path },
            position: plan.map_or(Position::EMPTY, |plan| plan.position).to_string(),
            // A database below the root has the time of its own state, and the root that of the whole restore.
            time_ms: match plan {
                Some(plan) if path != root => plan.time_ms,
                _ => restored_state.time_ms,
            },
            index: restored_state.index,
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
    pub fn databases(&self) -> Vec<Restored> {
        let items = self.contents.items.iter();
        items
            .filter(|(_, item)| matches!(item, Item::Database(..)))
            .map(|(path, _)| self.result_for(path))
            .collect()
    }

    /// Records the restore in the cluster's history. A failure is only a warning, because the restore has happened
    /// anyway.
    pub fn note_in_history(&self, args: &Args) {
        let Restored { original, undo_position, undo_entry, .. } =
            self.result_for(&self.contents.root);
        // The note is about the path that has changed, which with `--as` is the new one.
        let path =
            args.new_name.as_ref().map_or(original.clone(), |name| name.display().to_string());
        let into = args.new_name.as_ref().map_or_default(|_| format!(" into {path}"));
        let replaced_state = undo_entry
            .map(|entry| format!("state entry:{entry}"))
            .or(undo_position.map(|position| format!("position {position}")));
        let note = RestoreNote {
            text: format!("{original} was restored{into} {}", self.contents.as_of()),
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
    pub fn describe(&self, args: &Args) -> String {
        let Restored { original, position, bytes, file, undo_position, undo_entry, .. } =
            self.result_for(&self.contents.root);
        let items = &self.contents.items;
        let as_of = self.contents.as_of();
        let bytes = size(bytes);
        let mut lines = vec![match items.get(&self.contents.root) {
            Some(Item::Database(..)) => {
                format!("{original} {as_of}, at {position}: {bytes} in {file}")
            }
            Some(item) if !item.is_directory() => format!("{original} {as_of}: {bytes} in {file}"),
            _ => {
                let databases = self.databases().len();
                let files = items.values().filter(|item| !item.is_directory()).count() - databases;
                format!(
                    "{original} {as_of}: {databases} databases and {files} files, {bytes} in {file}"
                )
            }
        }];
        let Outcome { written, extra_files: created_later, .. } = self.outcome;
        // `--in-place` removes the files that were created later, and `--all` keeps them.
        if args.mode() == Mode::InPlace && self.contents.is_directory() {
            lines.push(format!(
                "{written} of them were written, and {created_later} that were made later were removed"
            ));
        } else if args.mode() == Mode::All && created_later > 0 {
            lines.push(format!("{created_later} that were made later stay; litefs-py restore . --in-place removes them, too"));
        }
        lines.extend(self.notes.iter().cloned());
        let undo = undo_entry
            .map(|entry| format!("--at entry:{entry}"))
            .or(undo_position.map(|position| format!("--position {position}")));
        let how = if args.mode() == Mode::All { ". --in-place" } else { "with --in-place" };
        lines.extend(undo.map(|option| format!("To take it back, restore {how} {option}")));
        lines.iter().map(|line| printable(line) + "\n").collect()
    }
}
