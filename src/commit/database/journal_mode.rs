//! Lets a program on this node change a database's journal mode.
//!
//! The mode is a choice of each node. If a program runs `PRAGMA journal_mode=DELETE`, the replicated header goes on
//! saying WAL for the other nodes. It takes these steps:
//!
//! 1. The program locks the database exclusively, and unlinks the WAL. The WAL is *suspended* for that program: the
//!    mount shows no `-wal` file, and other programs cannot take SHARED ([`super::wal_suspension`]).
//! 2. It takes the write lock ([`implicit_write_lock`]), and commits the new header with a rollback journal.
//! 3. This node has now left WAL mode, which is stored on disk ([`save_mode_set_by_transaction`]). The suspension ends,
//!    and local programs read a header that is patched to say "rollback journal".
//!
//! The *gate* is the state machine with the database's locks, and its `hold` is the holder of the write lock.

use super::state::State;
use super::storage::Storage;
use crate::file_api::LockRequest;
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_logic::sqlite::locks;
use litefs_py_store::JournalMode;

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
    if has_left_wal == storage.store().journal_choice().has_left_wal_mode() {
        return;
    }
    storage.store().journal_choice().set_left_wal_mode(has_left_wal);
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
