//! Remembers the processes that have read a database without SQLite.
//!
//! The kernel refuses to rename a file out of the mount, so a program that moves a database copies its main file, and
//! then removes it. That deletes the WAL too, on all nodes. So the removal is refused if the copy lacks a commit
//! (Rule 36).

use std::collections::VecDeque;

use parking_lot::Mutex;

use litefs_py_base::Position;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_commit::file_api::{DatabaseFiles, FileKind};
use litefs_py_fuse::FileHandle;

/// Only so many processes are remembered for each database.
const COPIES_MAX: usize = 64;

/// What a process has opened for reading at one position.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Copied {
    Wal,
    /// The main file, while a part of the database was only in the WAL of a connection.
    PartOfMain,
    /// A complete main file, or both files.
    All,
}

/// The last time that a process opened these files for reading, if it has not locked the database since.
pub(crate) struct Copy {
    process: u32,
    handle: FileHandle,
    copied: Copied,
    position: Position,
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
        self.copied != Copied::All
            || (self.position != files.position() && !has_same_commits && !is_later)
    }
}

#[derive(Default)]
pub(crate) struct Copies(Mutex<VecDeque<Copy>>);

impl Copies {
    /// A process has opened one of the database's files for reading only.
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
            Some(it) if it.position == position && it.copied != opened => Copied::All,
            // The main file was copied before a later commit, which this WAL cannot make up for.
            Some(it) if opened == Copied::Wal && it.copied != Copied::Wal => return,
            _ => opened,
        };
        copies.retain(|earlier| earlier.process != process);
        copies.push_front(Copy {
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
    pub(crate) fn take(&self, process: u32) -> Option<Copy> {
        let mut copies = self.0.lock();
        let found = copies.iter().position(|copy| copy.process == process)?;
        copies.remove(found).filter(|copy| copy.copied != Copied::Wal)
    }
}
