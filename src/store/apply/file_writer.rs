//! Writes committed pages into the database file, and tells the kernel about them.

use std::os::unix::fs::FileExt;

use super::incoming_snapshot::IncomingSnapshot;
use super::page_source::PageSource;
use super::zero_pages::ZeroPages;
use crate::Progress;
use crate::checksums::{Changes, Preview};
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::overlay::Overlay;
use crate::files::periodic_sync::PeriodicSync;
use crate::history::History;
use crate::location::Location;
use crate::ports::Ports;
use litefs_py_logic::ltx::Header;

/// One change of the database file. The caller holds the locks that keep readers away from the changed pages.
pub struct FileWriter<'a> {
    location: &'a Location,
    handles: &'a FileHandles,
    ports: &'a Ports,
    history: &'a History,
}

impl<'a> FileWriter<'a> {
    pub(crate) fn new(handles: &'a FileHandles, ports: &'a Ports, history: &'a History) -> Self {
        Self { location: handles.location(), handles, ports, history }
    }

    /// Writes pages of the WAL into the database file, for an application's checkpoint. They need no overlay, because
    /// the cluster has committed them. The caller has synced the log's committed mark, so that the file does not get
    /// ahead of what the next start replays (Rule 10).
    pub fn write_checkpointed(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        self.handles
            .files()?
            .write_checkpointed(data, offset)
            .map_err(|e| self.location.io_error("writing a checkpoint", "database", e))
    }

    /// Cuts the database file to its committed size, for an application's checkpoint.
    pub fn truncate_checkpointed(&self, len: u64) -> Result<(), StoreError> {
        // An application with exclusive use restarts the WAL next, without a lock. After that, the wal-index no longer
        // shows its commit.
        self.history.refresh();
        self.handles
            .files()?
            .end_checkpoint(len)
            .map_err(|e| self.location.io_error("truncating after a checkpoint", "database", e))
    }

    /// Writes a committed transaction into the database file. Syncs the log's committed mark first, so that the
    /// next start replays a transaction of which the file has only a part (Rule 10).
    pub(crate) fn write_down(
        &self,
        overlay: &Overlay,
        progress: Progress<'_>,
    ) -> Result<(), StoreError> {
        self.ports.sync_mark()?;
        self.history.save_pending_file_write();
        let files = self.handles.files()?;
        let readers = self.history.state().watches.readers();
        for reader in readers {
            for (offset, len) in overlay.ranges().into_iter().chain([(overlay.size(), u64::MAX)]) {
                reader.keep(&files.main, offset, len);
            }
        }
        overlay
            .write_down(&files.main, progress)
            .map_err(|e| self.location.io_error("writing", "database", e))
    }

    /// Drops from the kernel's cache everything that the overlay had changed, so that nobody reads stale pages
    /// (Rule 16).
    pub(crate) fn invalidate(&self, overlay: &Overlay) {
        self.ports.cache().invalidate_ranges(&overlay.ranges());
    }

    /// Tells the kernel the new size of the file, so that no read is cut off at the old one (Rule 16).
    pub(crate) fn tell_end(&self) -> Result<(), StoreError> {
        let len = self.handles.database_len()?;
        let size = u64::from(self.history.page_size().max(512)).min(len);
        let mut last = vec![0; usize::try_from(size).unwrap_or(0)];
        let read = self.handles.read_database(len - size, &mut last)?;
        last.truncate(read);
        self.ports.cache().grown(len - size, &last);
        Ok(())
    }

    /// Copies the pinned file that the record names into the database file. It has pages that a
    /// reader had kept in the WAL, or a snapshot that was being installed. Only at a start.
    pub(crate) fn apply_pinned(&self) -> Result<(), StoreError> {
        let record = self.history.record();
        let Some(pinned) = IncomingSnapshot::pinned(self.location, &record) else { return Ok(()) };
        let mut pages = pinned.open(self.location)?;
        self.write_pages(&mut pages)?;
        pages.finish().map_err(|e| self.location.ltx_error(e))?;
        Ok(())
    }

    /// Writes pages into the database file, sets its size, and updates the checksums. The resulting
    /// checksum is computed from the bytes, not taken from the source.
    pub(crate) fn write_pages(&self, source: &mut impl PageSource) -> Result<Preview, StoreError> {
        let header = source.header();
        let writing = |e| self.location.io_error("replaying the log", "database", e);
        let files = self.handles.files()?;
        let main = &files.main;
        if header.page_size != self.history.page_size() {
            // With another page size, the old content is gone. Pages that are not written are
            // zeros.
            main.set_len(0).map_err(writing)?;
        }
        let mut changes = Changes::new(header.page_size, header.commit);
        let mut new_pages = ZeroPages::new(&header, self.history.pages());
        let mut sync = PeriodicSync::new(main);
        let mut page = Vec::new();
        while let Some(pgno) =
            source.next_page(&mut page).map_err(|e| self.location.ltx_error(e))?
        {
            self.write_zeros(&header, |pages| pages.before(pgno), &mut new_pages)?;
            changes.page(pgno, &page).map_err(|e| self.location.change_error(e))?;
            main.write_all_at(&page, offset_of(&header, pgno)).map_err(writing)?;
            sync.wrote(page.len()).map_err(writing)?;
        }
        self.write_zeros(&header, ZeroPages::rest, &mut new_pages)?;
        let end = u64::from(header.commit) * u64::from(header.page_size);
        main.set_len(end).map_err(writing)?;
        Ok(self.history.adopt_sums(&changes, &header))
    }

    fn write_zeros(
        &self,
        header: &Header,
        next: impl Fn(&mut ZeroPages) -> Option<u32>,
        pages: &mut ZeroPages,
    ) -> Result<(), StoreError> {
        while let Some(pgno) = next(pages) {
            let zeros = vec![0; header.page_size as usize];
            self.handles
                .files()?
                .main
                .write_all_at(&zeros, offset_of(header, pgno))
                .map_err(|e| self.location.io_error("replaying the log", "database", e))?;
        }
        Ok(())
    }

    /// Writes the pages of a snapshot that are among the changes.
    pub(crate) fn write_changed_pages(
        &self,
        snapshot: &IncomingSnapshot,
        changes: &Changes,
    ) -> Result<(), StoreError> {
        let mut pages = snapshot.open(self.location)?;
        let header = pages.header();
        let size = u64::from(header.page_size);
        let end = u64::from(header.commit) * size;
        let writing = |e| self.location.io_error("writing", "database", e);
        let files = self.handles.files()?;
        let main = &files.main;
        // Cut first, so that old bytes beyond the new end do not come back when the file grows
        // again.
        let keep = if header.page_size == self.history.page_size() {
            self.handles.database_len()?.min(end)
        } else {
            0
        };
        main.set_len(keep).map_err(writing)?;
        let mut sync = PeriodicSync::new(main);
        let mut wanted = changes.numbers().peekable();
        let mut page = Vec::new();
        while let Some(pgno) = pages.next_page(&mut page).map_err(|e| self.location.ltx_error(e))? {
            if wanted.next_if_eq(&pgno).is_some() {
                let offset = u64::from(pgno - 1) * size;
                main.write_all_at(&page, offset).map_err(writing)?;
                sync.wrote(page.len()).map_err(writing)?;
            }
        }
        main.set_len(end).map_err(writing)
    }
}

/// Where a page begins in the database file.
pub fn offset_of(header: &Header, pgno: u32) -> u64 {
    u64::from(pgno.saturating_sub(1)) * u64::from(header.page_size)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    #[test]
    fn a_reader_without_a_lock_keeps_the_pages_that_are_overwritten() {
        let fixture = Fixture::new(JournalMode::Rollback);
        let (point, _) = fixture.database.readers().begin_unlocked_read().unwrap();
        let mut overlay = Overlay::new(8192);
        let files = fixture.database.files().unwrap();
        overlay.write(&files.main, &fixture.database.directory(), 4096, &[7; 8192]).unwrap();
        let writer = fixture.database.file_writer();
        writer.write_down(&overlay, &|_, _| Ok(())).unwrap();
        writer.tell_end().unwrap();
        assert!(fixture.file()[4096..] == [7; 8192]);
        assert_eq!(*fixture.mount.size.lock(), 3 * 4096);
        let mut page = Vec::new();
        point.locations.read_page(2, &mut page).unwrap();
        assert!(page == fixture.image()[4096..]);
    }
}
