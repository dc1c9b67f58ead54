//! Creates and removes the files beside a database, its rollback journal and its WAL, when a program asks for that.
//!
//! The daemon has made the WAL and the wal-index already, so creating or unlinking the WAL only makes it appear or
//! disappear on the mount ([`super::wal_suspension`]). A journal may be created only by the writer.
//!
//! `state.gate` is the state machine with the database's locks, and its `hold` describes the holder of the write lock.

use super::immediate_writes::ImmediateWrites;
use super::withheld::JournalOperation;
use super::{exclusive_use, journal_checks, journal_mode, wal_suspension};
use crate::file_api::{Errno, FileKind, Owner};
use litefs_py_store::JournalMode;

impl ImmediateWrites<'_> {
    /// Handles the creation of a file beside the database.
    pub fn create_companion(self, kind: FileKind, pid: u32) -> Result<(), Errno> {
        match kind {
            FileKind::Database | FileKind::Shm => Ok(()),
            FileKind::Wal => self.create_wal(),
            FileKind::Journal => self.create_journal(pid),
        }
    }

    /// SQLite creates a WAL when it finds none, which happens while a program changes the journal mode.
    fn create_wal(self) -> Result<(), Errno> {
        let mut state = self.state.lock();
        state.resume_wal(self.storage);
        if self.storage.is_wal() && state.has_exclusive_writer() && state.has_journal_writer() {
            // The program has switched to WAL mode and keeps its lock, so its next transaction uses the WAL.
            exclusive_use::begin_after_commit(self.storage, &mut state, JournalMode::Wal)?;
        }
        Ok(())
    }

    /// SQLite creates a journal when it is about to write.
    fn create_journal(self, pid: u32) -> Result<(), Errno> {
        let state = self.state.lock();
        if self.storage.is_wal() && !state.has_journal_writer() && !self.storage.journal_exists() {
            self.storage.error_log().refusal(
                "leave WAL mode",
                pid,
                "the database is in WAL mode, and stays there: a rollback journal beside \
                         it would be a second way to write",
            );
            return Err(Errno(libc::EACCES));
        }
        // A program with `locking_mode=EXCLUSIVE` that is leaving WAL mode gets the write lock only with its first write
        // to the journal. Anybody else must hold it now.
        let gets_lock_later = journal_mode::implicit_write_lock(&state).is_some();
        if !gets_lock_later {
            journal_checks::check_journal_access(&state)?;
        }
        let created = self.storage.store().rollback_journal().create();
        created.map(drop).map_err(|error| self.storage.error_log().errno(&error))
    }

    /// Handles the unlink of the WAL by `owner`, of which the caller has checked that it has the database to itself.
    /// SQLite does that when the last connection closes, and to leave WAL mode. Frames that the program has not copied
    /// into the database file are copied first.
    ///
    /// It blocks the thread. It takes the mutex only at the end, because the kernel may send requests while its cache is
    /// invalidated.
    pub fn wal_unlink(self, owner: Owner) -> Result<(), Errno> {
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
        wal_suspension::suspend_after_wal_unlink(self.storage, &mut self.state.lock(), owner)
    }

    /// Handles the unlink of the journal, unless a running transaction uses it. In that case it does nothing and
    /// returns `None`, because the unlink may be the operation that commits the transaction. Otherwise it returns the
    /// answer.
    pub fn unlink_unused_journal(self, pid: u32) -> Option<Result<(), Errno>> {
        let state = self.state.lock();
        let has_no_writer = state.gate.hold.is_none();
        // The journal modes TRUNCATE and PERSIST leave an empty or zeroed journal behind, which `rm -r` has to remove.
        let is_left_over = has_no_writer && !self.storage.journal_is_hot();
        // If its writer has gone in the middle of a transaction, the daemon would remove the journal anyway, unread.
        let is_abandoned = state.gate.has_hidden_changes();
        if is_left_over || is_abandoned {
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
