//! The modification time of a SQLite database on the mount.
//!
//! It is normally the time of the last commit. But a database also has an [`Entry`] in the tree of ordinary files, and
//! `touch` or a conversion can *pin* the time of that entry. The database then shows it until its next commit. The
//! entry's `stamp` holds the time of the commit at which it was pinned.

use crate::tables::Entry;
use litefs_py_commit::file_api::DatabaseFiles;

/// Makes a database show `entry.mtime_ns` for as long as its last commit is the one at `last_commit_ms`.
pub fn pin_mtime(entry: &mut Entry, last_commit_ms: i64) {
    entry.stamp = last_commit_ms;
}

/// Whether [`pin_mtime`] was called since the commit at `last_commit_ms`.
pub fn is_mtime_pinned(entry: &Entry, last_commit_ms: i64) -> bool {
    entry.stamp == last_commit_ms
}

/// Returns the modification time of a database, which is the same on all nodes. `None` means that it is unknown.
pub fn database_mtime_ns(database: &dyn DatabaseFiles, entry: Option<&Entry>) -> Option<i64> {
    let committed_ms = database.committed_ms();
    // An ordinary file with content has become this database, and nothing was committed after that import.
    let is_just_converted = |entry: &Entry| entry.size > 0 && database.position().txid.0 == 1;
    let has_valid_time = |entry: &&Entry| {
        committed_ms.is_none_or(|ms| is_mtime_pinned(entry, ms)) || is_just_converted(entry)
    };
    entry
        .filter(has_valid_time)
        .map(|entry| entry.mtime_ns)
        .or(committed_ms.map(|ms| ms.saturating_mul(1_000_000)))
}
