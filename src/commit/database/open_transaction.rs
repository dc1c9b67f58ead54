//! The uncommitted transaction of the program that holds SQLite's write lock.
//!
//! [`OpenTransaction`] is created when the write lock is granted. It keeps the [`WriteTracker`], which works out from the
//! file operations which pages change, with all else that is needed to replicate the transaction.

use super::storage::Storage;
use super::withheld::CommitStage;
use super::write_tracker::WriteTracker;
use crate::file_api::{Errno, Handle, Owner};
use litefs_py_base::Position;
use litefs_py_base::ports::LockFile;
use litefs_py_store::JournalMode;

/// What the daemon knows about the transaction that is being written.
pub struct OpenTransaction {
    /// With open file description locks, the kernel reports another owner for the writes than for the lock. This is the
    /// owner of the writes, once it is known to be in the same process.
    pub write_owner: Option<Owner>,
    /// The database's position (transaction number and checksum) before this transaction.
    pub base: Position,
    pub tracker: WriteTracker,
    /// How far the COMMIT has come on its way through the Raft log.
    pub stage: CommitStage,
    /// The application uses `locking_mode=EXCLUSIVE` with a wal-index in its own memory. The daemon then has to update
    /// the shared wal-index for it.
    pub has_private_index: bool,
    /// The application has made an earlier transaction without releasing the write lock, as in exclusive locking mode.
    pub reuses_lock: bool,
    /// The journal mode that the transaction sets for this node, if it sets one ([`super::first_page`]).
    pub mode_after: Option<JournalMode>,
    /// The handle through which the WAL was last written.
    pub wal_handle: Option<Handle>,
}

impl OpenTransaction {
    pub fn new(base: Position, tracker: WriteTracker) -> Self {
        Self {
            write_owner: None,
            base,
            tracker,
            stage: CommitStage::Writing,
            has_private_index: false,
            reuses_lock: false,
            mode_after: None,
            wal_handle: None,
        }
    }

    /// Begins the transaction of an application that has just got the write lock on `file`.
    pub fn begin(
        storage: &Storage,
        file: LockFile,
        has_private_index: bool,
    ) -> Result<Self, Errno> {
        // SQLite also takes the write lock when it finds the header of the wal-index damaged, and then reads that
        // header again (`walIndexReadHdr`, wal.c). So the daemon repairs the header now.
        if file == LockFile::Shm {
            storage
                .store()
                .wal()
                .repair_header()
                .map_err(|error| storage.error_log().errno(&error))?;
        }
        if has_private_index {
            // The application ignores the shared wal-index and reads the WAL to its end, so the WAL must have no frames
            // beyond those in that index.
            storage
                .store()
                .exclusive_use()
                .match_wal_to_index()
                .map_err(|error| storage.error_log().errno(&error))?;
        }
        let tracker = WriteTracker::begin(storage, file)?;
        Ok(Self { has_private_index, ..Self::new(storage.store().committed_position(), tracker) })
    }
}
