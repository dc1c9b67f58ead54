//! Checks and performs the changes that a program's own checkpoint makes to the database file in WAL mode.

use super::error_log::UNKNOWN_PID;
use super::state::State;
use super::storage::Storage;
use crate::file_api::{Errno, FileKind};

/// Performs a write to the database file in WAL mode, if the application holds SQLite's checkpoint lock (byte 121).
pub fn checkpoint_write(
    storage: &Storage,
    state: &State,
    offset: u64,
    data: &[u8],
) -> Result<(), Errno> {
    refuse_if_daemon_reads(storage, state)?;
    if !state.gate.locks().is_app_checkpointing() {
        storage.error_log().refusal(
            "write beside the WAL",
            UNKNOWN_PID,
            "a database in WAL mode is changed through its WAL only; copy a database in with \
                 SQLite's .backup, .restore or VACUUM INTO",
        );
        return Err(Errno(libc::EPERM));
    }
    storage.write_bytes(FileKind::Database, offset, data)
}

/// Fails an application's checkpoint while the daemon copies the database without locks, as for a backup. The daemon
/// cannot get a read lock while a program has the database to itself, so the checkpoint would overwrite what it reads.
fn refuse_if_daemon_reads(storage: &Storage, state: &State) -> Result<(), Errno> {
    if !state.gate.locks().daemon_reads_during_exclusive_use() {
        return Ok(());
    }
    storage.error_log().refusal(
        "checkpoint",
        state.gate.hold.map_or(0, |hold| hold.pid),
        "the daemon copies the database beside a program that has it to itself; commits continue, and \
             the program's next checkpoint does the work",
    );
    Err(Errno(libc::EIO))
}

/// Performs the truncation with which SQLite sets the file's size once it has copied the whole WAL (`walCheckpoint`).
/// The caller has checked that a program holds the checkpoint lock.
pub fn checkpoint_truncate(storage: &Storage, state: &State, len: u64) -> Result<(), Errno> {
    refuse_if_daemon_reads(storage, state)?;
    storage.set_len(FileKind::Database, len)?;
    let has_private_index =
        state.transaction.as_ref().is_some_and(|transaction| transaction.has_private_index);
    // An application with a wal-index in its own memory does not update the shared one.
    let indexed =
        if has_private_index { storage.store().exclusive_use().on_checkpoint() } else { Ok(()) };
    indexed.map_err(|error| storage.error_log().errno(&error))
}
