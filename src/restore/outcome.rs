//! The result of a restore, for its report to the user.

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::error::Damage;

/// The restore point at which the backup has the data that a restore has replaced. Restoring it undoes that restore.
#[derive(Debug, Clone, Copy)]
pub struct UndoPoint {
    /// The index of the point's entry in the Raft log. Unlike the time, it is the same in each bucket or directory that
    /// has the backup.
    pub entry: u64,
    pub time_ms: i64,
}

/// What a restore has done.
#[derive(Default)]
pub struct Outcome {
    /// A restore to this point undoes this one.
    pub undo: Option<UndoPoint>,
    /// The position (transaction id and checksum) that each replaced database had, if the backup has that state.
    pub undo_positions: BTreeMap<PathBuf, String>,
    /// How many bytes an earlier attempt had downloaded already.
    pub resumed_bytes: u64,
    /// How many files and databases were written.
    pub written: usize,
    /// How many files and databases the destination had that the restored state lacks. A restore in place may have
    /// removed them.
    pub extra_files: usize,
    /// The paths that were left out because their backup is damaged.
    pub skipped: Damage,
}
