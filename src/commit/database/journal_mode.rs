//! Lets a program on this node change a database's journal mode.
//!
//! The mode is a choice of each node. If a program runs `PRAGMA journal_mode=DELETE`, the replicated header goes on
//! saying WAL for the other nodes. It takes these steps:
//!
//! 1. The program locks the database exclusively, and unlinks the WAL ([`continue_after_wal`]). The WAL is *suspended*
//!    for that program: the mount shows no `-wal` file, and other programs cannot take SHARED.
//! 2. It takes the write lock ([`implicit_write_lock`]), and commits the new header with a rollback journal.
//! 3. This node has now *left* WAL mode, which is stored on disk ([`save_mode_set_by_transaction`]). The suspension ends
//!    ([`State::update_wal_suspension`]), and local programs read a header that is patched to say "rollback journal".
//!
//! SQLite also unlinks the WAL when the last connection closes. Then step 2 never comes, and the suspension ends when the
//! program releases SHARED. A commit that switches *to* WAL mode suspends the WAL too, because its writer goes on reading
//! the file alone until it releases SHARED.
//!
//! The *gate* is the state machine with the database's locks, and its `hold` is the holder of the write lock.

use super::exclusive_use;
use super::state::State;
use super::storage::Storage;
use crate::file_api::{Errno, LockRequest, Owner};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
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

    /// Suspends the WAL for `owner`, or ends the suspension if that is `None`.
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

/// Suspends the WAL after `owner` has unlinked it (step 1).
pub fn continue_after_wal(storage: &Storage, state: &mut State, owner: Owner) -> Result<(), Errno> {
    if !state.gate.locks().is_exclusive_user(owner) {
        // The application was killed meanwhile.
        return Ok(());
    }
    state
        .set_wal_suspension(storage, Some(owner))
        .map_err(|error| storage.error_log().errno(&error))?;
    let has_write_lock = state.gate.hold.is_some_and(|hold| hold.application() == Some(owner));
    if !has_write_lock {
        return Ok(());
    }
    // The writer needs no further lock to continue with a journal, so its next transaction begins here.
    exclusive_use::begin_after_commit(storage, state, JournalMode::Rollback)
}

/// Returns a request for the write lock on behalf of a program that needs it for step 2, but will not ask for it.
///
/// That is a program with `locking_mode=EXCLUSIVE`. Its exclusive lock of step 1 concerned only this node, so the daemon
/// granted it without the cluster-wide write lock. SQLite keeps that lock, and begins to write with no further request.
pub fn implicit_write_lock(state: &State) -> Option<LockRequest> {
    let (owner, pid) = state.gate.locks().exclusive_user()?;
    let has_removed_wal = state.wal_suspension.owner() == Some(owner);
    if state.gate.hold.is_some() || !has_removed_wal {
        return None;
    }
    let handle = state.handles.database_handle_of(owner)?;
    let range = ByteRange { start: locks::RESERVED, end: locks::RESERVED };
    let file = LockFile::Database;
    let kind = LockKind::Exclusive;
    Some(LockRequest { handle, owner, pid, file, range, kind, wait: true })
}

/// If the open transaction sets this node's journal mode, stores that mode on disk, and logs a change (step 3).
pub fn save_mode_set_by_transaction(storage: &Storage, state: &State) {
    let Some(mode) = state.transaction.as_ref().and_then(|open| open.mode_after) else { return };
    let has_left_wal = mode == JournalMode::Rollback;
    if has_left_wal == storage.store().journal_choice().is_wal_left() {
        return;
    }
    storage.store().journal_choice().set_wal_left(has_left_wal);
    tracing::info!(
        database = %storage.name(),
        "programs on this node use it {}",
        if has_left_wal { "with a rollback journal from now on" } else { "in WAL mode again" }
    );
    if let Err(error) = storage.store().journal_choice().save() {
        tracing::warn!(
            database = %storage.name(), %error,
            "the journal mode will be WAL after a restart"
        );
    }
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
        self.gate.hold_index_open(storage.gate_mode());
        self.record_for_restart(storage);
        Ok(())
    }

    /// After a commit with a rollback journal, suspends the WAL for the writer if this node is in WAL mode now, and
    /// otherwise ends the suspension.
    pub fn update_wal_suspension(&mut self, storage: &Storage) -> Result<(), StoreError> {
        let is_wal_mode = !storage.store().journal_choice().is_wal_left()
            && storage.store().handles().mode_in_file()? == JournalMode::Wal;
        let writer = self.gate.hold.as_ref().and_then(Hold::application);
        self.set_wal_suspension(storage, if is_wal_mode { writer } else { None })
    }

    /// Ends the suspension of the WAL, if there is one, and stops the daemon if that fails.
    ///
    /// This is called when the program unlocks, and also when another connection of the same process opens the WAL.
    /// That connection cannot be locked out, because POSIX locks do not tell the connections of one process apart.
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
    /// If the WAL has frames, it stays in use, because the database file alone is outdated. In that case the requester
    /// wants to checkpoint, and not to write: `sqlite3PagerSetJournalMode` (pager.c) keeps RESERVED if it finds a WAL.
    pub fn suspend_wal_for_writer(&mut self, storage: &Storage, request: LockRequest) {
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
