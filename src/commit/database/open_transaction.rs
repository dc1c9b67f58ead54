//! The uncommitted transaction of the program that holds SQLite's write lock.
//!
//! The daemon sees only file operations, so it has to work out from them which pages a transaction changes and which
//! operation commits it. A *capture* ([`litefs_py_logic::capture`]) does that. There is one kind for the WAL and one for a
//! rollback journal, and a [`WriteTracker`] is either of them. [`OpenTransaction`] keeps the tracker, with all else that
//! is needed to replicate the transaction. It is created when the write lock is granted.
//!
//! With a rollback journal, the changed pages wait in the *overlay*, a layer in the daemon, so that the database file has
//! only committed pages.

use super::storage::{Storage, Wal};
use super::withheld::CommitStage;
use crate::file_api::{Errno, FileKind, Handle, Owner};
use litefs_py_base::Position;
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::{JournalCapture, JournalCommit, WalCapture};
use litefs_py_logic::gate::Hold;
use litefs_py_store::{self as store, JournalMode, StoreError};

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
    /// The journal mode that the transaction sets for this node. The replicated header goes on saying WAL in either case.
    /// It is set only for a transaction that writes page 1 with a journal while that header says WAL.
    pub mode_after: Option<JournalMode>,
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
    pub has_written_database: bool,
}

impl WriteTracker {
    /// Begins to track a writer that has locked `file`: the wal-index in WAL mode, and otherwise the database file.
    pub fn begin(storage: &Storage, file: LockFile) -> Result<Self, Errno> {
        Ok(match file {
            LockFile::Shm => {
                // The WAL's end is read from the wal-index each time, because a program may have restarted the WAL.
                let tip =
                    storage.store().wal_tip().map_err(|error| storage.error_log().errno(&error))?;
                Self::Wal(WalCapture::begin(tip))
            }
            LockFile::Database => Self::Journal(JournalTracker {
                capture: Self::journal_capture(storage),
                has_written_database: storage.store().overlay().has_changes(),
            }),
        })
    }

    /// Tracks a rollback journal whose transaction has changed pages, starting from the files as they are now.
    pub fn journal(storage: &Storage) -> Self {
        Self::Journal(JournalTracker {
            capture: Self::journal_capture(storage),
            has_written_database: true,
        })
    }

    /// Begins a capture from the database's size and the header of the journal, if there is a journal already.
    fn journal_capture(storage: &Storage) -> JournalCapture {
        let size = litefs_py_logic::sqlite::journal::HEADER_SIZE as u32;
        let header = storage.read_bytes(FileKind::Journal, 0, size);
        JournalCapture::begin(storage.shape(), &header.unwrap_or_default())
    }

    /// Continues to track a writer that began under the previous daemon, by reading what it has put into the files.
    /// `hold` describes that writer.
    pub fn resume(
        storage: &Storage,
        hold: &Hold,
    ) -> Result<WriteTracker, Box<dyn std::error::Error>> {
        if hold.has_journal() {
            return Ok(Self::journal(storage));
        }
        let files = storage.store().files()?;
        let wal = Wal(files.wal());
        // A *tip* is the end of a commit in the WAL: its last frame, and the WAL's salts.
        let (index_header, last_commit) = storage.store().restart_state().wal_ends()?;
        let is_past_commit = hold.was_told_success() || hold.has_pending_commit();
        let capture = match last_commit {
            // The last commit is this writer's own, and the writer has not unlocked yet.
            Some((tip, first_frame)) if is_past_commit => {
                WalCapture::resume_committed(&wal, tip, first_frame)?
            }
            // The WAL has been restarted since the last commit.
            Some((tip, _)) if tip.salts != index_header.salts => {
                WalCapture::resume(&wal, index_header.tip(), Some(tip.salts))?
            }
            // The wal-index lags behind the last commit, as it may in exclusive locking mode.
            Some((tip, _)) if tip.frame > index_header.max_frame => {
                WalCapture::resume(&wal, Some(tip), None)?
            }
            // The writer's frames begin where the wal-index ends.
            _ => WalCapture::resume(&wal, index_header.tip(), None)?,
        };
        Ok(WriteTracker::Wal(capture))
    }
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
        Ok(Self { has_private_index, ..Self::new(storage.store().head(), tracker) })
    }

    /// Adjusts page 1 in the overlay before a commit with a rollback journal. The page is replicated, so its journal
    /// mode and its change counter have to be right for the other nodes too.
    pub fn prepare_first_page(
        &mut self,
        store: &store::Database,
        commit: &mut JournalCommit,
    ) -> Result<(), StoreError> {
        // `dirty` has the numbers of the written pages, in ascending order.
        let writes_first_page = commit.dirty.first() == Some(&1);
        // The replicated header says WAL, but this node has left WAL mode or is changing the mode.
        let uses_journal_only_here = store.journal_choice().overrides_to_rollback();
        if uses_journal_only_here {
            // No node relies on the stored change counter of such a database. In WAL mode SQLite uses the wal-index, and
            // a node that has left WAL mode shows the transaction number in the counter's place.
            if writes_first_page {
                self.mode_after = Some(keep_wal_in_header(store)?);
            }
        } else if self.reuses_lock && changes_anything(store, commit)? {
            // While SQLite keeps its lock, it increments the change counter only for the first transaction. Connections
            // on other nodes drop their cached pages only when the counter changes, so the daemon increments it.
            store.overlay().increment_change_counter()?;
            if !writes_first_page {
                commit.dirty.insert(0, 1);
            }
        }
        Ok(())
    }

    /// Whether [`Self::prepare_first_page`] may have changed the page that the program wrote.
    pub fn may_have_adjusted_first_page(&self) -> bool {
        self.reuses_lock || self.mode_after.is_some()
    }
}

/// Writes "WAL" back into the header in the overlay, and returns the mode that the writer had put there.
fn keep_wal_in_header(store: &store::Database) -> Result<JournalMode, StoreError> {
    let was_overwritten = store.overlay().preserve_mode_in_header()?;
    if !was_overwritten {
        return Ok(JournalMode::Wal);
    }
    if !store.journal_choice().is_wal_left() {
        // This transaction leaves WAL mode. That may have been its only change, and a transaction without a change would
        // not be committed.
        store.overlay().increment_change_counter()?;
    }
    Ok(JournalMode::Rollback)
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
