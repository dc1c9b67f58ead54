//! Hides a database's WAL from the mount while one program uses the database file without it.
//!
//! That happens while a program [changes the journal mode](super::journal_mode), and when the last connection closes.
//! The WAL is then *suspended* for that program: the mount shows no `-wal` file, and other programs cannot take SHARED.
//! For example, `PRAGMA journal_mode=DELETE` unlinks the WAL, and then rewrites the header with a rollback journal.
//! Between these steps the header still says WAL, so another program that read it would open the WAL again.
//!
//! [`WalSuspension`] names the program. It is a field of [`State`], which is all that the database's mutex protects.
//! The field `gate` beside it is the state machine with the database's locks, and `gate.hold` is the holder of the
//! write lock. [`Storage`] has the database's files, and decides whether the mount shows the WAL.
//!
//! | What the program does | The suspension | Function |
//! |---|---|---|
//! | It unlinks the WAL. | Begins | [`suspend_after_wal_unlink`] |
//! | It commits a switch to WAL mode, and reads on without a WAL. | Begins | `suspend_or_resume_wal_after_commit` |
//! | It commits with a rollback journal, and stays in that mode. | Ends | `suspend_or_resume_wal_after_commit` |
//! | It releases SHARED ([`WalSuspension::is_ended_by`]). | Ends | `resume_wal` |
//! | Another connection of its process opens the WAL. | Ends | `resume_wal` |
//! | After that, it goes on writing with its journal. | Begins again | `suspend_wal_again_for_writer` |

use super::exclusive_use;
use super::state::State;
use super::storage::Storage;
use crate::file_api::{Errno, LockRequest, Owner};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::gate::{Hold, covers};
use litefs_py_logic::sqlite::locks;
use litefs_py_store::{JournalMode, StoreError};

/// Says for whom the WAL is suspended.
#[derive(Default)]
pub struct WalSuspension {
    /// The lock owner of the program that uses the file without the WAL. It is `None` while the WAL is not suspended.
    owner: Option<Owner>,
}

impl WalSuspension {
    pub fn owner(&self) -> Option<Owner> {
        self.owner
    }

    /// Sets the owner, and hides or shows the `-wal` file. [`State::set_wal_suspension`] calls this, and then updates
    /// the gate and the state that is saved for a restart. Only a daemon that is restoring both calls this directly.
    pub fn set_owner(&mut self, storage: &Storage, owner: Option<Owner>) -> Result<(), StoreError> {
        self.owner = owner;
        storage.store().journal_choice().set_wal_suspended(owner.is_some());
        storage.refresh_journal_mode()
    }

    /// Whether another lock owner asks for SHARED during the suspension. That has to be refused, because it would read
    /// the header and open the WAL.
    pub fn locks_out(&self, request: LockRequest) -> bool {
        request.is_to_read() && self.owner.is_some_and(|owner| owner != request.owner)
    }

    /// Whether this unlock ends the suspension, because the program releases SHARED. It has then closed the database,
    /// or will read the header again before its next access.
    pub fn is_ended_by(&self, unlock: LockRequest) -> bool {
        unlock.file == LockFile::Database
            && covers(unlock.range, locks::SHARED_FIRST)
            && self.owner == Some(unlock.owner)
    }
}

/// Suspends the WAL after `owner` has unlinked it.
pub fn suspend_after_wal_unlink(
    storage: &Storage,
    state: &mut State,
    owner: Owner,
) -> Result<(), Errno> {
    if !state.gate.locks().is_exclusive_user(owner) {
        // The program had all of the database's locks for the unlink. It has lost them, so it was killed meanwhile.
        return Ok(());
    }
    state
        .set_wal_suspension(storage, Some(owner))
        .map_err(|error| storage.error_log().errno(&error))?;
    let has_write_lock = state.gate.hold.is_some_and(|hold| hold.application() == Some(owner));
    if !has_write_lock {
        return Ok(());
    }
    // The program has kept the write lock since its last commit (`locking_mode=EXCLUSIVE`). No lock request will announce
    // its next transaction, which has a journal, so that transaction begins here.
    exclusive_use::begin_after_commit(storage, state, JournalMode::Rollback)
}

impl State {
    /// Suspends the WAL for `owner`, or ends the suspension if that is `None`.
    fn set_wal_suspension(
        &mut self,
        storage: &Storage,
        owner: Option<Owner>,
    ) -> Result<(), StoreError> {
        self.wal_suspension.set_owner(storage, owner)?;
        // In WAL mode, the daemon keeps a lock on the wal-index, because SQLite truncates a wal-index that nobody else
        // has open. This takes that lock if the database is in WAL mode now.
        self.gate.keep_wal_index_open(storage.gate_mode());
        self.record_for_restart(storage);
        Ok(())
    }

    /// After a commit with a rollback journal, suspends the WAL for the writer if this node is in WAL mode now, and
    /// otherwise ends the suspension.
    pub fn suspend_or_resume_wal_after_commit(
        &mut self,
        storage: &Storage,
    ) -> Result<(), StoreError> {
        // The journal mode is a choice of each node. A node that has left WAL mode ignores a header that says WAL.
        let has_left_wal_mode = storage.store().journal_choice().has_left_wal_mode();
        let is_wal_mode =
            !has_left_wal_mode && storage.store().handles().mode_in_file()? == JournalMode::Wal;
        let writer = self.gate.hold.as_ref().and_then(Hold::application);
        self.set_wal_suspension(storage, if is_wal_mode { writer } else { None })
    }

    /// Ends the suspension of the WAL, if there is one, and stops the daemon if that fails.
    ///
    /// Another connection of the same process can end it by opening the WAL. That connection cannot be locked out,
    /// because POSIX locks do not tell the connections of one process apart.
    pub fn resume_wal(&mut self, storage: &Storage) {
        if self.wal_suspension.owner().is_some()
            && let Err(error) = self.set_wal_suspension(storage, None)
        {
            storage.error_log().exit_to_recover("resuming the WAL", &error);
        }
    }

    /// Suspends the WAL again, if `request` continues a transaction with a rollback journal whose suspension was ended:
    ///
    /// 1. Connection A takes RESERVED to write with a journal, while the WAL is suspended.
    /// 2. Connection B of the same process opens the WAL, which ends the suspension, and closes it without writing.
    /// 3. A asks for the EXCLUSIVE lock to write its pages, which is `request`.
    ///
    /// If the WAL has frames, it stays in use, because the database file alone is outdated. A has then found the WAL while
    /// it held RESERVED (`sqlite3PagerSetJournalMode`, pager.c), and wants EXCLUSIVE for a checkpoint, not to write.
    pub fn suspend_wal_again_for_writer(&mut self, storage: &Storage, request: LockRequest) {
        let writer =
            self.gate.hold.as_ref().filter(|hold| hold.has_journal()).and_then(Hold::application);
        let is_wal_empty = || storage.store().wal_tip().is_ok_and(|tip| tip.is_none());
        if storage.mode() == JournalMode::Wal
            && request.is_for_whole_database()
            && writer == Some(request.owner)
            && is_wal_empty()
            && let Err(error) = self.set_wal_suspension(storage, writer)
        {
            tracing::warn!(database = %storage.name(), %error, "the journal mode stays WAL");
        }
    }
}
