//! Checks and performs those changes of a database's files that cannot complete a transaction.
//!
//! Such changes need no answer from the Raft log, so they happen at once: writes and truncations of the database file,
//! truncations of the WAL and the wal-index, and creating or removing the files beside the database. Each is allowed
//! only in the situations in which SQLite makes it. Anything else, such as `cp` onto a database, could not be
//! replicated and is refused. The handlers of the FUSE mount's operations call [`ImmediateWrites`].
//!
//! `state.gate` is the state machine with the database's locks. Its `hold` describes the holder of the write lock, with
//! the phase of that program's transaction. A program *writes alone* if it has the database to
//! itself (`locking_mode=EXCLUSIVE`). It then keeps its lock between transactions, so the daemon has to infer from its
//! file operations where the next one begins ([`exclusive_use`]).

use super::error_log::UNKNOWN_PID;
use super::monitor::StateMonitor;
use super::open_transaction::WriteTracker;
use super::storage::Storage;
use super::withheld::JournalOperation;
use super::{checkpoint_writes, exclusive_use, journal_checks, journal_mode};
use crate::file_api::{Errno, FileKind, Handle, Owner};
use litefs_py_logic::gate::{Phase, Tail};
use litefs_py_logic::sqlite::wal::frame_offset;
use litefs_py_store::JournalMode;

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
/// Each call holds the database's mutex from its check to its change. There are two exceptions: `shm_truncate` needs no
/// mutex, and `end_wal` takes it only afterwards, because the kernel may send requests while its cache is invalidated.
#[derive(Clone, Copy)]
pub struct ImmediateWrites<'a> {
    storage: &'a Storage,
    monitor: &'a StateMonitor,
}

impl<'a> ImmediateWrites<'a> {
    pub fn new(storage: &'a Storage, monitor: &'a StateMonitor) -> Self {
        Self { storage, monitor }
    }

    /// Truncates the WAL, unless that would cut off frames that are still needed.
    ///
    /// SQLite truncates it in a TRUNCATE checkpoint, while all readers are locked out. It also truncates it behind the
    /// commit frame, to the size that `journal_size_limit` sets (`walLimitSize`, wal.c).
    pub fn wal_truncate(self, len: u64) -> Result<(), Errno> {
        let mut state = self.monitor.lock();
        let writes_alone = state.gate.hold.is_some_and(|hold| state.gate.writes_alone(&hold));
        if writes_alone && len == 0 {
            return exclusive_use::empty_wal(self.storage, &mut state);
        }
        let phase = state.gate.hold.as_ref().map(|hold| hold.phase);
        let tracker = state.transaction.as_ref().map(|transaction| &transaction.tracker);
        let is_allowed = match (phase, tracker) {
            // A TRUNCATE checkpoint takes the write lock, and so has this phase. The WAL may be cut unless it has a tail:
            // commits that were written before the log has accepted them, and whose frames exist nowhere else.
            (Some(Phase::Writing), _) => state.gate.tail == Tail::Empty,
            // After a commit, only what follows the commit's last frame may be cut off.
            (Some(Phase::Committed { .. } | Phase::Pending), Some(WriteTracker::Wal(capture))) => {
                capture.tip().is_some_and(|tip| {
                    len >= frame_offset(tip.page_size, tip.frame.saturating_add(1))
                })
            }
            _ => false,
        };
        if is_allowed { self.storage.set_len(FileKind::Wal, len) } else { Err(Errno(libc::EPERM)) }
    }

    /// Handles the unlink of the WAL by `owner`, which writes alone. SQLite does that when the last connection
    /// closes, and to leave WAL mode. Frames that the program has not copied into the database file are copied first.
    /// It blocks the thread.
    pub fn end_wal(self, owner: Owner) -> Result<(), Errno> {
        let has_copied_frames = self
            .storage
            .store()
            .exclusive_use()
            .on_unlink()
            .map_err(|error| self.storage.error_log().errno(&error))?;
        if has_copied_frames {
            // Offset 0 with length 0 stands for the whole file.
            self.storage.kernel_cache().invalidate(0, 0);
        }
        journal_mode::continue_after_wal(self.storage, &mut self.monitor.lock(), owner)
    }

    /// Grows the wal-index, as SQLite does before it maps a new region. It never shrinks, because readers have it
    /// mapped.
    pub fn shm_truncate(self, len: u64) -> Result<(), Errno> {
        if len < self.storage.len_of(FileKind::Shm)? {
            return Err(Errno(libc::EPERM));
        }
        self.storage.set_len(FileKind::Shm, len)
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
        let mut state = self.monitor.lock();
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
        let mut state = self.monitor.lock();
        let is_wal = self.storage.is_wal();
        let is_empty = self.storage.len_of(FileKind::Database) == Ok(0);
        if is_empty && len == 0 {
            // O_TRUNC on a file that nobody has written yet.
            Ok(())
        } else if is_wal {
            if state.gate.locks().is_app_checkpointing() {
                checkpoint_writes::checkpoint_truncate(self.storage, &state, len)
            } else {
                self.storage.error_log().refusal(
                    "truncate", UNKNOWN_PID,
                    "a database is not emptied by truncation, and cp cannot be followed; put another \
                     in its place with SQLite's .restore, or remove the file to delete the database \
                     on all nodes",
                );
                Err(Errno(libc::EPERM))
            }
        } else {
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
    }

    /// Handles the creation of a file beside the database. SQLite creates a journal when it is about to write, and a
    /// WAL when it finds none. The daemon has made the WAL and the wal-index already.
    pub fn create_companion(self, kind: FileKind, pid: u32) -> Result<(), Errno> {
        match kind {
            FileKind::Database | FileKind::Shm => Ok(()),
            FileKind::Wal => {
                let mut state = self.monitor.lock();
                // While a program changes the journal mode, the mount shows no WAL. Creating one makes it appear again.
                state.resume_wal(self.storage);
                let exclusive_writer = state.gate.hold.filter(|hold| state.gate.writes_alone(hold));
                if self.storage.is_wal() && exclusive_writer.is_some_and(|hold| hold.has_journal())
                {
                    // The program has switched to WAL mode and keeps its lock, so its next transaction uses the WAL.
                    exclusive_use::begin_after_commit(self.storage, &mut state, JournalMode::Wal)?;
                }
                Ok(())
            }
            FileKind::Journal => {
                let state = self.monitor.lock();
                let has_journal_writer = state.gate.hold.is_some_and(|hold| hold.has_journal());
                if self.storage.is_wal() && !has_journal_writer && !self.storage.journal_exists() {
                    self.storage.error_log().refusal(
                        "leave WAL mode",
                        pid,
                        "the database is in WAL mode, and stays there: a rollback journal beside \
                         it would be a second way to write",
                    );
                    return Err(Errno(libc::EACCES));
                }
                // Only the holder of the write lock may create a journal. The exception is a program that writes alone
                // that has just removed the WAL, and gets the write lock with its first write to the journal.
                if journal_mode::implicit_write_lock(&state).is_none() {
                    journal_checks::check_journal_access(&state)?;
                }
                let created = self.storage.store().rollback_journal().create();
                created.map(drop).map_err(|error| self.storage.error_log().errno(&error))
            }
        }
    }

    /// Handles the unlink of the journal, unless a running transaction uses it. In that case it does nothing and
    /// returns `None`, because the unlink may be the operation that commits the transaction. Otherwise it returns the
    /// answer.
    pub fn unlink_unused_journal(self, pid: u32) -> Option<Result<(), Errno>> {
        let state = self.monitor.lock();
        let has_no_writer = state.gate.hold.is_none();
        // The journal modes TRUNCATE and PERSIST leave an empty or zeroed journal behind, which `rm -r` has to remove.
        let is_left_over = has_no_writer && !self.storage.journal_is_hot();
        let has_writer_gone = state.gate.has_hidden_changes();
        // The daemon would remove the journal of such a writer anyway, unread.
        if is_left_over || has_writer_gone {
            return Some(JournalOperation::Unlink.perform(self.storage));
        }
        drop(state);
        if has_no_writer {
            // The journal is hot, which means that SQLite would play it back.
            self.storage.error_log().refusal(
                "unlink of the journal",
                pid,
                "only SQLite may remove a journal, while it holds the database's write lock",
            );
            return Some(Err(Errno(libc::EACCES)));
        }
        None
    }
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
