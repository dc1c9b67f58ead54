//! Sets read marks in the wal-index before readers need them.
//!
//! A read mark tells which frames of the WAL a reader needs. If no mark names the end of the WAL, a
//! reader must first set one, under the lock of that mark. That costs two more requests to the
//! daemon for the first read transaction after every commit. The daemon knows these locks, so it
//! sets the mark in advance.

use crate::database::Database;
use crate::error::StoreError;
use litefs_py_logic::sqlite::locks::READERS;
use litefs_py_logic::sqlite::wal_index;

impl Database {
    /// Sets an unused read mark to the live end of the WAL, if no mark is there yet
    /// (`walTryBeginRead`).
    ///
    /// `is_free` says whether nobody holds the lock of a mark. The caller makes sure that nobody is
    /// granted such a lock meanwhile, and holds byte 120 or is just releasing it.
    ///
    /// # Errors
    /// The wal-index cannot be read. Readers then set a mark themselves.
    pub fn offer_read_mark(&self, is_free: impl Fn(usize) -> bool) -> Result<(), StoreError> {
        let view = self.header_view()?;
        let end = self.live_header(&view)?.max_frame;
        let info = wal_index::checkpoint_info(&view).map_err(|e| self.index(e))?;
        // Mark 0 means the database file alone. That is enough if the file has all frames.
        let named = info.read_marks.iter().skip(1).any(|mark| *mark == end);
        if named || info.backfill == end {
            return Ok(());
        }
        match (1..READERS).find(|mark| is_free(*mark)) {
            Some(mark) => wal_index::set_read_mark(&view, mark, end).map_err(|e| self.index(e)),
            None => Ok(()),
        }
    }
}
