//! Remembers the processes that have read a database without SQLite.
//!
//! The kernel refuses to rename a file out of the mount, so a program that moves a database copies its main file, and
//! then removes it. That deletes the WAL too, on all nodes. So the removal is refused if the copy lacks a commit
//! (Rule 36).

use std::collections::VecDeque;

use parking_lot::Mutex;

use litefs_py_base::Position;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_commit::file_api::DatabaseFiles;
use litefs_py_fuse::FileHandle;

/// Only so many processes are remembered for each database.
const COPIES_MAX: usize = 64;

/// The last time that a process opened the main file for reading, if it has not locked the database since.
pub(crate) struct Copy {
    process: u32,
    handle: FileHandle,
    /// The position at that time, or `None` if a part of the database was only in the WAL of a connection.
    position: Option<Position>,
    committed_ms: Option<i64>,
    closed_ms: Option<i64>,
}

impl Copy {
    /// Whether it lacks a commit that was made before it ended. A later commit is lost on a local disk too. The switch
    /// to WAL mode changes the position, but not the time of the last commit.
    pub(crate) fn is_incomplete(&self, files: &dyn DatabaseFiles) -> bool {
        let last_ms = files.committed_ms();
        let is_later = last_ms.zip(self.closed_ms).is_some_and(|(last, closed)| last > closed);
        let has_same_commits = last_ms.is_some() && last_ms == self.committed_ms;
        self.position
            .is_none_or(|position| position != files.position() && !has_same_commits && !is_later)
    }
}

#[derive(Default)]
pub(crate) struct Copies(Mutex<VecDeque<Copy>>);

impl Copies {
    pub(crate) fn note_open(&self, process: u32, handle: FileHandle, files: &dyn DatabaseFiles) {
        let position = Some(files.position()).filter(|_| files.is_main_file_complete());
        let copy =
            Copy { process, handle, position, committed_ms: files.committed_ms(), closed_ms: None };
        let mut copies = self.0.lock();
        copies.retain(|earlier| earlier.process != process);
        copies.push_front(copy);
        copies.truncate(COPIES_MAX);
    }

    pub(crate) fn note_close(&self, handle: FileHandle) {
        if let Some(copy) = self.0.lock().iter_mut().find(|copy| copy.handle == handle) {
            copy.closed_ms = Some(signed_unix_ms());
        }
    }

    /// Returns the copy of this process, and forgets it.
    pub(crate) fn take(&self, process: u32) -> Option<Copy> {
        let mut copies = self.0.lock();
        let found = copies.iter().position(|copy| copy.process == process)?;
        copies.remove(found)
    }
}
