//! Remembers the processes that have read a database without SQLite, so that moving a database loses no commit.
//!
//! The kernel refuses to rename a file out of the mount, so a program such as `mv` copies the main file and then removes
//! it. That deletes the WAL too, on all nodes. If the copy lacks a commit that has been acknowledged, the commit would be
//! lost, so the removal is refused in that case. A database's *position* (transaction number and checksum) tells which
//! state was copied.

use std::collections::VecDeque;

use parking_lot::Mutex;

use litefs_py_base::Position;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_commit::file_api::{DatabaseFiles, FileKind};
use litefs_py_fuse::FileHandle;

/// Only so many processes are remembered for each database.
const COPIES_MAX: usize = 64;

/// Which of a database's files a process has opened for reading at one position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    /// Only the WAL.
    Wal,
    /// The main file, while a part of the database was only in the WAL of a connection.
    PartOfMain,
    /// A complete main file, or both files.
    All,
}

/// A copy that a process may have made: it has opened the files for reading, and has not locked the database since.
pub(crate) struct DatabaseCopy {
    process: u32,
    handle: FileHandle,
    copied: Copied,
    /// The database's position, and the time of its last commit, when the file was opened.
    position: Position,
    committed_ms: Option<i64>,
    /// When the file was closed. It is `None` while the file is open.
    closed_ms: Option<i64>,
}

impl DatabaseCopy {
    /// Whether the copy lacks a commit that was made before the file was closed. A later commit would be lost on a local
    /// disk too. The times of the last commit are compared as well as the positions, because the switch to WAL mode
    /// changes the position without a commit by a program.
    pub(crate) fn is_incomplete(&self, files: &dyn DatabaseFiles) -> bool {
        let last_ms = files.committed_ms();
        let is_later =
            matches!((last_ms, self.closed_ms), (Some(last), Some(closed)) if last > closed);
        let has_same_commits = last_ms.is_some() && last_ms == self.committed_ms;
        self.copied != Copied::All
            || (self.position != files.position() && !has_same_commits && !is_later)
    }
}

/// The last possible copy of one database by each process, with the newest first.
#[derive(Default)]
pub(crate) struct CopyTracker(Mutex<VecDeque<DatabaseCopy>>);

impl CopyTracker {
    /// Records that a process has opened one of the database's files for reading only.
    pub(crate) fn note_open(
        &self,
        process: u32,
        (kind, handle): (FileKind, FileHandle),
        files: &dyn DatabaseFiles,
    ) {
        let opened = match kind {
            FileKind::Database if files.is_main_file_complete() => Copied::All,
            FileKind::Database => Copied::PartOfMain,
            FileKind::Wal => Copied::Wal,
            FileKind::Journal | FileKind::Shm => return,
        };
        let (position, committed_ms) = (files.position(), files.committed_ms());
        let mut copies = self.0.lock();
        let earlier = copies.iter().find(|earlier| earlier.process == process);
        let copied = match earlier {
            Some(earlier) if earlier.position == position && earlier.copied != opened => {
                Copied::All
            }
            // The main file was copied before a later commit, which this WAL cannot make up for.
            Some(earlier) if opened == Copied::Wal && earlier.copied != Copied::Wal => return,
            _ => opened,
        };
        copies.retain(|earlier| earlier.process != process);
        copies.push_front(DatabaseCopy {
            process,
            handle,
            copied,
            position,
            committed_ms,
            closed_ms: None,
        });
        copies.truncate(COPIES_MAX);
    }

    pub(crate) fn note_close(&self, handle: FileHandle) {
        if let Some(copy) = self.0.lock().iter_mut().find(|copy| copy.handle == handle) {
            copy.closed_ms = Some(signed_unix_ms());
        }
    }

    /// Returns the copy of this process if it includes the main file, and forgets it.
    pub(crate) fn take(&self, process: u32) -> Option<DatabaseCopy> {
        let mut copies = self.0.lock();
        let found = copies.iter().position(|copy| copy.process == process)?;
        copies.remove(found).filter(|copy| copy.copied != Copied::Wal)
    }
}
