//! Checks and performs the writes and truncations of a database's files that cannot complete a transaction.
//!
//! They need no answer from the Raft log, so they happen at once. Each is allowed only in the situations in which SQLite
//! makes it. Anything else, such as `cp` onto a database, could not be replicated and is refused.
//!
//! | Operation | Allowed |
//! |---|---|
//! | Changing the database file in WAL mode | In a checkpoint |
//! | Changing the database file with a rollback journal | For the holder of the write lock |
//! | Truncating the WAL | Under the write lock, if no undecided or just committed frame is cut off |
//! | Truncating the wal-index (`-shm`) | To make it grow |
//!
//! The handlers of the FUSE mount call [`ImmediateWrites`]. Its methods that create and remove files are in
//! [`super::companion_files`].
//!
//! `storage` has the database's files, and `state` is its mutex. There, `state.gate` is the state machine with SQLite's
//! locks. The gate's `hold` describes the holder of the write lock, with the [`Phase`] of that program's transaction. A
//! *capture* follows the transaction's writes, to find its changed pages. A commit is *undecided* until the Raft log
//! has accepted or refused it.

use super::error_log::UNKNOWN_PID;
use super::monitor::StateMonitor;
use super::state::State;
use super::storage::Storage;
use super::write_tracker::WriteTracker;
use super::{checkpoint_writes, exclusive_use, journal_checks};
use crate::file_api::{Errno, FileKind, Handle};
use litefs_py_logic::gate::{Phase, Tail};
use litefs_py_logic::sqlite::wal::frame_offset;

/// What became of a write to the database file.
#[derive(Debug, PartialEq, Eq)]
pub enum DatabaseWrite {
    Done,
    /// Nothing was written, because this is the first write of an application's checkpoint. The caller has to sync the
    /// Raft log's commit index on disk, and repeat the write. Otherwise a power loss could leave the
    /// database file with transactions that the log does not replay.
    NeedsCommitIndexSync,
}

/// Performs the changes for one database.
///
/// Each call holds the database's mutex from its check to its change, unless it says otherwise.
#[derive(Clone, Copy)]
pub struct ImmediateWrites<'a> {
    pub(super) storage: &'a Storage,
    pub(super) state: &'a StateMonitor,
}

impl<'a> ImmediateWrites<'a> {
    pub fn new(storage: &'a Storage, state: &'a StateMonitor) -> Self {
        Self { storage, state }
    }

    /// Handles a write to the database file. In WAL mode it belongs to a checkpoint. With a rollback journal it belongs
    /// to a transaction, and goes to the *overlay*, a layer above the file, so that the file never has uncommitted
    /// pages.
    pub fn database_write(
        self,
        handle: Handle,
        offset: u64,
        data: &[u8],
    ) -> Result<DatabaseWrite, Errno> {
        let mut state = self.state.lock();
        if self.storage.is_wal() {
            if state.gate.locks().is_app_checkpointing()
                && !state.is_commit_index_synced(self.storage)
            {
                return Ok(DatabaseWrite::NeedsCommitIndexSync);
            }
            checkpoint_writes::checkpoint_write(self.storage, &state, offset, data)?;
        } else {
            journal_checks::check_database_access(self.storage, &state, Some(handle))?;
            journal_checks::track_database_change(self.storage, &mut state, |capture| {
                capture.db_write(offset, data)
            })?;
            let written = self.storage.store().overlay().write(offset, data);
            written.map_err(|error| self.storage.error_log().errno(&error))?;
        }
        Ok(DatabaseWrite::Done)
    }

    /// Handles a truncation of the database file, which is allowed as a part of a checkpoint or of a transaction with a
    /// rollback journal. `handle` is `None` for a truncation by name.
    pub fn database_truncate(self, handle: Option<Handle>, len: u64) -> Result<(), Errno> {
        let mut state = self.state.lock();
        let is_wal = self.storage.is_wal();
        let is_empty = self.storage.len_of(FileKind::Database) == Ok(0);
        if is_empty && len == 0 {
            // O_TRUNC on a file that nobody has written yet.
            return Ok(());
        }
        if is_wal {
            if state.gate.locks().is_app_checkpointing() {
                return checkpoint_writes::checkpoint_truncate(self.storage, &state, len);
            }
            self.storage.error_log().refusal(
                    "truncate", UNKNOWN_PID,
                    "a database is not emptied by truncation, and cp cannot be followed; put another \
                     in its place with SQLite's .restore, or remove the file to delete the database \
                     on all nodes",
                );
            return Err(Errno(libc::EPERM));
        }
        let phase = journal_checks::check_database_access(self.storage, &state, handle)?;
        // VACUUM truncates the file after it has committed, and the commit has given the file its new size already.
        if matches!(phase, Phase::Committed { .. }) {
            return Ok(());
        }
        journal_checks::track_database_change(self.storage, &mut state, |capture| {
            capture.db_truncate(len)
        })?;
        let truncated = self.storage.store().overlay().truncate(len);
        truncated.map_err(|error| self.storage.error_log().errno(&error))
    }

    /// Truncates the WAL, unless that would cut off frames that are still needed.
    ///
    /// SQLite truncates it in a TRUNCATE checkpoint, while all readers are locked out. It also truncates it behind the
    /// commit frame, to the size that `journal_size_limit` sets (`walLimitSize`, wal.c).
    pub fn wal_truncate(self, len: u64) -> Result<(), Errno> {
        let mut state = self.state.lock();
        if state.has_exclusive_writer() && len == 0 {
            // The program has the database to itself, as with `locking_mode=EXCLUSIVE`. It empties the WAL after its
            // own checkpoint, and the WAL has no undecided commits under such a lock.
            return exclusive_use::empty_wal(self.storage, &mut state);
        }
        if may_truncate_wal(&state, len) {
            self.storage.set_len(FileKind::Wal, len)
        } else {
            Err(Errno(libc::EPERM))
        }
    }

    /// Grows the wal-index, as SQLite does before it maps a new region. It never shrinks, because readers have it
    /// mapped. This needs no mutex.
    pub fn shm_truncate(self, len: u64) -> Result<(), Errno> {
        if len < self.storage.len_of(FileKind::Shm)? {
            return Err(Errno(libc::EPERM));
        }
        self.storage.set_len(FileKind::Shm, len)
    }
}

/// Whether the holder of the write lock may truncate the WAL to `len` bytes.
fn may_truncate_wal(state: &State, len: u64) -> bool {
    let Some(hold) = &state.gate.hold else { return false };
    match hold.phase {
        // The holder has not committed, as in a TRUNCATE checkpoint, and is trusted with the length. But a *tail* must
        // stay: commits that were written before the log has accepted them, and whose frames exist nowhere else.
        Phase::Writing => state.gate.tail == Tail::Empty,
        // The holder has written a commit, which the log has accepted or has yet to decide. Its frames must stay.
        Phase::Committed { .. } | Phase::Pending => {
            end_of_last_commit(state).is_some_and(|end| len >= end)
        }
        _ => false,
    }
}

/// The offset in the WAL at which the writer's last commit ends.
fn end_of_last_commit(state: &State) -> Option<u64> {
    let WriteTracker::Wal(capture) = &state.transaction.as_ref()?.tracker else { return None };
    let commit = capture.committed_end()?;
    Some(frame_offset(commit.page_size, commit.frame.saturating_add(1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::DatabaseFiles;
    use crate::testing::{JournalWriter, TestNode, first_page};

    #[test]
    fn a_database_in_wal_mode_is_not_changed_without_a_lock() {
        let (node, database) = TestNode::with_database();
        let before = node.bytes_of(&database.name);
        let writes = database.immediate_writes();
        let refused = Err(Errno(libc::EPERM));
        assert_eq!(writes.database_write(Handle(1), 0, &[0; 4096]).map(drop), refused);
        assert_eq!(writes.database_truncate(None, 0), refused);
        assert_eq!(writes.wal_truncate(0), refused);
        assert_eq!(writes.create_companion(FileKind::Journal, 7), Err(Errno(libc::EACCES)));
        assert_eq!(node.bytes_of(&database.name), before);
    }

    #[test]
    fn only_the_writer_changes_a_database_with_a_journal() {
        let node = TestNode::serving();
        let database = node.create("app.db");
        let writes = database.immediate_writes();
        assert_eq!(writes.database_truncate(None, 0), Ok(()));
        let writer = JournalWriter::open(&database);
        writer.reserve().unwrap();
        writer.write_page(&first_page());
        assert_eq!(writes.database_write(Handle(2), 0, &first_page()), Err(Errno(libc::EPERM)));
        assert_eq!(writes.unlink_unused_journal(7), None);
        assert_eq!(database.size(FileKind::Database), Ok(4096));
        assert_eq!(database.store.pages(), 0, "the page is only in the overlay");
    }
}
