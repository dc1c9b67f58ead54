//! The uncommitted transaction of the application that holds SQLite's write lock.
//!
//! The daemon sees only file operations, so it has to work out from them which pages a transaction changes and which
//! operation commits it. A *capture* ([`litefs_py_logic::capture`]) does that, for the WAL or for a rollback journal.
//! [`OpenTransaction`] keeps the capture, with all else that is needed to replicate the transaction. It is created when
//! the write lock is granted, and lives under the database's mutex.
//!
//! Who holds the lock, and in which phase, is kept separately as the [`Hold`]. With a rollback journal, the changed
//! pages wait in the *overlay*, so that the database file has only committed ones.

use super::storage::{Storage, Wal};
use super::withheld::CommitStage;
use crate::file_api::{Errno, FileKind, Handle, Owner};
use litefs_py_base::Position;
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::{JournalCapture, JournalCommit, WalCapture};
use litefs_py_logic::gate::Hold;
use litefs_py_store::{self as store, StoreError};

/// What the daemon knows about the transaction that is being written.
pub struct OpenTransaction {
    /// The lock owner that the kernel reports for writes, if it differs from the lock's owner (open-file locks).
    pub writes_as: Option<Owner>,
    /// The position (transaction number and checksum) that the transaction is based on.
    pub base: Position,
    pub tracker: WriteTracker,
    pub stage: CommitStage,
    /// The application has the database to itself (`locking_mode=EXCLUSIVE`), and a wal-index in its own memory.
    pub has_own_index: bool,
    /// An earlier transaction was made without releasing the write lock in between.
    pub is_next: bool,
    /// If the transaction sets this node's journal mode while the file's header says WAL: whether the node does without
    /// the WAL afterwards. It is `None` for all other transactions.
    pub leaves_wal: Option<bool>,
    /// The handle through which the WAL was last written.
    pub wal_handle: Option<Handle>,
}

/// Tracks the application's writes, to find the changed pages and the operation that commits them.
pub enum WriteTracker {
    Wal(WalCapture),
    Journal(JournalTracker),
}

/// The state of a [`WriteTracker`] for a transaction with a rollback journal.
pub struct JournalTracker {
    pub capture: JournalCapture,
    /// Whether the database file was written.
    pub dirty: bool,
}

impl WriteTracker {
    /// Begins to track a writer that has locked `file`: the wal-index in WAL mode, and otherwise the database file.
    pub fn begin(storage: &Storage, file: LockFile) -> Result<Self, Errno> {
        Ok(match file {
            LockFile::Shm => {
                // The WAL's end comes from the wal-index, never from memory, which would miss a restart of the WAL.
                let tip = storage.store().wal_tip().map_err(|error| storage.log().errno(&error))?;
                Self::Wal(WalCapture::begin(tip))
            }
            LockFile::Database => Self::Journal(JournalTracker {
                capture: Self::journal_capture(storage),
                dirty: storage.store().overlay().has_changes(),
            }),
        })
    }

    /// Tracks a rollback journal whose transaction has changed pages, starting from the files as they are now.
    pub fn journal(storage: &Storage) -> Self {
        Self::Journal(JournalTracker { capture: Self::journal_capture(storage), dirty: true })
    }

    fn journal_capture(storage: &Storage) -> JournalCapture {
        let size = litefs_py_logic::sqlite::journal::HEADER_SIZE as u32;
        let head = storage.read_bytes(FileKind::Journal, 0, size);
        JournalCapture::begin(storage.shape(), &head.unwrap_or_default())
    }

    /// Continues to track a writer that began under the previous daemon, by reading what it has put into the files.
    pub fn resume(
        storage: &Storage,
        hold: &Hold,
    ) -> Result<WriteTracker, Box<dyn std::error::Error>> {
        if hold.has_journal() {
            return Ok(Self::journal(storage));
        }
        let files = storage.store().files()?;
        let wal = Wal(files.wal());
        // `live` is the header of the wal-index. `committed` is the end and the first frame of the last commit.
        let (live, committed) = storage.store().restart_state().wal_ends()?;
        let is_past_commit = hold.has_committed() || hold.has_pending_commit();
        let capture = if is_past_commit && let Some((tip, first)) = committed {
            WalCapture::resume_committed(&wal, tip, first)?
        } else {
            let committed = committed.map(|(tip, _)| tip);
            // Different salts mean that the WAL has been restarted since the last commit.
            let old_salts = committed.map(|tip| tip.salts).filter(|old| *old != live.salts);
            // An application that has the database to itself may not have updated the wal-index yet.
            let unindexed_tip =
                committed.filter(|tip| tip.salts == live.salts && tip.frame > live.max_frame);
            WalCapture::resume(&wal, unindexed_tip.or(live.tip()), old_salts)?
        };
        Ok(WriteTracker::Wal(capture))
    }
}

impl OpenTransaction {
    pub fn new(base: Position, tracker: WriteTracker) -> Self {
        Self {
            writes_as: None,
            base,
            tracker,
            stage: CommitStage::Writing,
            has_own_index: false,
            is_next: false,
            leaves_wal: None,
            wal_handle: None,
        }
    }

    /// Begins the transaction of an application that has just got the write lock on `file`.
    pub fn begin(storage: &Storage, file: LockFile, has_own_index: bool) -> Result<Self, Errno> {
        // SQLite also takes this lock when it finds the header damaged, and then reads the header again
        // (`walIndexReadHdr`, wal.c).
        if file == LockFile::Shm {
            storage.store().wal().repair_header().map_err(|error| storage.log().errno(&error))?;
        }
        if has_own_index {
            storage
                .store()
                .exclusive_use()
                .match_wal_to_index()
                .map_err(|error| storage.log().errno(&error))?;
        }
        let tracker = WriteTracker::begin(storage, file)?;
        Ok(Self { has_own_index, ..Self::new(storage.store().head(), tracker) })
    }

    /// Adjusts the first page before a commit with a rollback journal. Its journal mode and its change counter also
    /// concern the other nodes, so they cannot stay as the writer left them.
    pub fn prepare_first_page(
        &mut self,
        store: &store::Database,
        commit: &mut JournalCommit,
    ) -> Result<(), StoreError> {
        let is_written = commit.dirty.first() == Some(&1);
        if store.journal_choice().is_wal_unused() {
            // This node uses a journal, but the replicated header has to go on saying WAL for the other nodes.
            if is_written {
                let leaves = store.overlay().keep_versions()?;
                if leaves && !store.journal_choice().is_wal_left() {
                    // The journal mode may be the only change.
                    store.overlay().move_counter()?;
                }
                self.leaves_wal = Some(leaves);
            }
        } else if self.is_next && changes_anything(store, commit)? {
            // SQLite increments the counter only once while it keeps its lock, so other nodes would keep stale pages.
            store.overlay().move_counter()?;
            if !is_written {
                commit.dirty.insert(0, 1);
            }
        }
        Ok(())
    }
}

/// Whether the overlay differs from the database file, so that the end of the journal is a commit and not a ROLLBACK.
pub fn changes_anything(
    store: &store::Database,
    commit: &JournalCommit,
) -> Result<bool, StoreError> {
    let size = commit.page_size as usize;
    let mut written = vec![0; size];
    let mut committed = vec![0; size];
    if store.overlay().size()? != store.sizes()?.database {
        return Ok(true);
    }
    for pgno in &commit.dirty {
        let offset = u64::from(pgno - 1) * size as u64;
        store.overlay().read(offset, &mut written)?;
        store.handles().read_database(offset, &mut committed)?;
        if written != committed {
            return Ok(true);
        }
    }
    Ok(false)
}
