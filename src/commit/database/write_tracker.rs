//! Follows the file operations of the program that holds SQLite's write lock.
//!
//! The daemon sees no SQL, so it has to work out from the operations which pages a transaction changes, and which
//! operation commits it. A *capture* ([`litefs_py_logic::capture`]) does that. There is one kind for the WAL and one for a
//! rollback journal, and a [`WriteTracker`] is either of them. This file starts a tracker from the state of the files.
//!
//! A *tip* is the end of a commit in the WAL: its last frame, and the WAL's salts.

use super::storage::{Storage, Wal};
use crate::file_api::{Errno, FileKind};
use litefs_py_base::ports::LockFile;
use litefs_py_logic::capture::{JournalCapture, WalCapture};
use litefs_py_logic::gate::Hold;

/// Tracks the application's writes, to find the changed pages and the operation that commits them.
pub enum WriteTracker {
    Wal(WalCapture),
    Journal(JournalTracker),
}

/// The state of a [`WriteTracker`] for a transaction with a rollback journal.
pub struct JournalTracker {
    pub capture: JournalCapture,
    /// The transaction has written to the database. Its pages wait in the *overlay*, a layer above the database file.
    pub has_changed_pages: bool,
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
                has_changed_pages: storage.store().overlay().has_changes(),
            }),
        })
    }

    /// Begins to track a transaction with a rollback journal that counts as having changed pages from the start.
    pub fn with_changed_pages(storage: &Storage) -> Self {
        Self::Journal(JournalTracker {
            capture: Self::journal_capture(storage),
            has_changed_pages: true,
        })
    }

    /// Begins a capture from the database's size and the header of the journal, if there is a journal already.
    fn journal_capture(storage: &Storage) -> JournalCapture {
        let size = litefs_py_logic::sqlite::journal::HEADER_SIZE as u32;
        let header = storage.read_bytes(FileKind::Journal, 0, size);
        JournalCapture::begin(storage.committed_size(), &header.unwrap_or_default())
    }

    /// Continues to track a writer that began under the previous daemon, by reading what it has put into the files.
    /// `hold` describes that writer.
    pub fn resume(
        storage: &Storage,
        hold: &Hold,
    ) -> Result<WriteTracker, Box<dyn std::error::Error>> {
        if hold.has_journal() {
            return Ok(Self::with_changed_pages(storage));
        }
        let files = storage.store().files()?;
        let wal = Wal(files.wal());
        let (index_header, last_commit) = storage.store().restart_state().wal_ends()?;
        let is_past_commit = hold.was_told_success() || hold.has_pending_commit();
        let capture = match last_commit {
            // The last commit is this writer's own, and the writer has not unlocked yet.
            Some((tip, first_frame)) if is_past_commit => {
                WalCapture::resume_committed(&wal, tip, first_frame)?
            }
            // The WAL has been restarted since the last commit.
            Some((tip, _)) if tip.salts != index_header.salts => {
                let stale_salts = Some(tip.salts);
                WalCapture::resume(&wal, index_header.tip(), stale_salts)?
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
