//! Exchanges two flag words in the wal-index with the project's *native library*, which its Python packages load into
//! SQLite.
//!
//! With that library, writers queue for the WAL write lock, and their commits form a *group* that is replicated as one
//! Raft log entry. Each writer waits for the *verdict*, the Raft log's acceptance or refusal of its commit, only after
//! it has released the lock, so that the next writer can join the group.

use std::sync::atomic::Ordering::SeqCst;

use super::error::StoreError;
use super::live_wal::LiveWal;
use litefs_py_logic::sqlite::IndexMemory;

/// The indexes of the words at bytes 120 and 124 of the wal-index. SQLite only locks these bytes, so the native library
/// can keep flags in them (`src/native/library.h`).
const QUEUE_WORD: usize = 30;
const GROUP_WORD: usize = 31;
/// The bit of [`QUEUE_WORD`] that the library sets while writers are queuing.
const HAS_WAITERS: u32 = 1;
/// The bit of [`GROUP_WORD`] by which the holder of the write lock promises to wait for its verdict.
const WRITER_AWAITS_VERDICT: u32 = 1;
/// The bit of [`GROUP_WORD`] that the daemon sets while the WAL ends with a group that has no verdict yet.
const HAS_GROUP: u32 = 2;

/// The flags that the native library has set for the connection that holds the write lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalWriterState {
    /// Whether that connection will wait for the verdict on its commit after it has released the lock.
    pub awaits_verdict: bool,
    /// Whether other writers are queuing for the lock.
    pub has_waiters: bool,
}

impl LiveWal<'_> {
    /// Reads the native library's flags for the present writer. Returns `None` if the wal-index cannot be read.
    pub fn writer_flags(&self) -> Option<WalWriterState> {
        let view = self.header_view().ok()?;
        Some(WalWriterState {
            awaits_verdict: view.load(0, GROUP_WORD) & WRITER_AWAITS_VERDICT != 0,
            has_waiters: view.load(0, QUEUE_WORD) & HAS_WAITERS != 0,
        })
    }

    /// Prepares [`GROUP_WORD`] for a new holder of the write lock. This clears [`WRITER_AWAITS_VERDICT`], which a holder
    /// that died may have left set, and sets [`HAS_GROUP`] to `has_group`.
    ///
    /// # Errors
    /// The wal-index cannot be mapped.
    pub fn begin_writer(&self, has_group: bool) -> Result<(), StoreError> {
        let view = self.header_view()?;
        let word = if has_group { HAS_GROUP } else { 0 };
        // Without FUSE passthrough, even a store of the same value would make the kernel write the page back.
        if view.load(0, GROUP_WORD) != word {
            view.store(0, GROUP_WORD, word);
        }
        Ok(())
    }

    /// Tells the holder of the write lock whether the WAL ends with a group. Errors are ignored, because the wal-index
    /// is always mapped while a connection holds that lock.
    pub fn announce_group(&self, has_group: bool) {
        let Ok(view) = self.header_view() else { return };
        let Some(word) = view.word(0, GROUP_WORD) else { return };
        if has_group {
            word.fetch_or(HAS_GROUP, SeqCst);
        } else {
            word.fetch_and(!HAS_GROUP, SeqCst);
        }
    }
}
