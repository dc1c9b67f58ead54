//! Tracks a database during *recovery*, the replay of the Raft log at a start, and verifies it at the end.

use super::History;
use crate::checksum_file::ChecksumFile;
use crate::checksums::{ChecksumTable, PageChanges, Preview};
use crate::error::StoreError;
use crate::state::HistoryPoint;
use litefs_py_base::{EntryId, Position};
use litefs_py_logic::ltx::Header;

impl History {
    /// Updates the checksums for pages that were written to the file at startup. The position stays.
    pub(crate) fn record_replayed_pages(&self, changes: &PageChanges, header: &Header) -> Preview {
        let mut state = self.state.lock();
        let preview = state.page_checksums.preview(changes, header.base(), header.max_txid);
        state.update_checksums(&|| self.location.directory(), &preview);
        preview
    }

    /// Advances the position to a replayed transaction, whose checksums [`Self::record_replayed_pages`] has updated.
    pub(crate) fn record_replayed(&self, entry: EntryId, position: Position, pages: u32) {
        let mut state = self.state.lock();
        state.begin_incarnation(entry);
        state.head = HistoryPoint { entry, position, pages, tip: None };
        state.visible = state.head;
    }

    /// Ends the recovery, which is the replay of the Raft log at a start. Compares the checksum of the pages with that of
    /// the last replayed position, so that a damaged file is never served.
    ///
    /// # Errors
    /// `Diverged`: the caller must move the database out of service, and fetch a snapshot from another node.
    pub fn finish_recovery(&self) -> Result<Position, StoreError> {
        let mut state = self.state.lock();
        let expected = state.head.position;
        if state.checksums_from_file && state.page_checksums.total() != expected.checksum {
            // The page checksums were loaded from their file, which a power failure may have left incomplete. Compute
            // them from the pages before the database is declared damaged.
            tracing::info!(database = %self.location.name(), "the checksum file is incomplete; reading all pages");
            let page_size = state.page_checksums.page_size();
            let pages = state.page_checksums.pages();
            state.page_checksums =
                ChecksumTable::scan(&self.handles.files()?.main, page_size, pages).map_err(
                    |e| self.location.io_error("computing the checksums", "database", e),
                )?;
            state.checksum_file = ChecksumFile::Missing;
            state.checksums_from_file = false;
        }
        let found = Position { checksum: state.page_checksums.total(), ..expected };
        if found != expected || state.page_checksums.pages() != state.head.pages {
            cov_mark::hit!(recovered_checksum_differs);
            return Err(self.location.diverged("the checksum of its file", expected, found));
        }
        if self.handles.is_open() {
            // Replaying the Raft log may have changed the size since the files were opened.
            self.wal().set_database_size(
                &self.wal().view()?,
                state.page_checksums.page_size(),
                state.head.pages,
            )?;
        }
        state.recovering = false;
        drop(state);
        Ok(expected)
    }

    /// Ends recovery without a comparison, because a verified snapshot has replaced the content.
    pub(crate) fn skip_recovery(&self) {
        self.state.lock().recovering = false;
    }
}
