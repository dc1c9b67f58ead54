//! Writes committed pages into the database file, and keeps the kernel's page cache of the FUSE mount in step.
//!
//! | The pages come from | Function |
//! |---|---|
//! | An application's own checkpoint | `write_checkpointed`, `truncate_checkpointed` |
//! | A transaction that was staged in an [`Overlay`], a copy-on-write layer over the file | `write_overlay` |
//! | The replay of the Raft log at startup | `apply_pinned`, `replay_pages` |
//! | A Raft snapshot | `install_snapshot_pages` |
//!
//! The last two kinds come with a [`Header`] in LTX, the format of replicated transactions. A [`PinnedFile`] is a file
//! with durable pages that the database file does not have yet, such as those of a snapshot.
//!
//! Applications read the file through the mount, so the kernel does not notice what the daemon writes to the file below
//! it. The caller therefore uses `invalidate` to drop stale pages from the kernel's cache, and `announce_file_size` to
//! tell the kernel of a new size.
//!
//! The *committed mark* is the entry up to which the next start replays the Raft log. It is synced before the pages of
//! a checkpoint or an overlay are written, so that a replay completes whatever a crash leaves half written.
//!
//! # Rules
//!
//! - **Invalidate before a change is reachable.** The kernel's cache is invalidated before a reader can reach a change.
//!   Without that, a reader gets a stale page after a checkpoint. The cache of a mount that has ended cannot be
//!   invalidated, so its readers are shut out instead (`Database::replace_index`).
//! - **No FUSE worker invalidates.** A thread that answers the kernel's requests must not invalidate the cache. Without
//!   that, the kernel and the worker wait for each other.

use std::os::unix::fs::FileExt;

use super::page_source::{PageSource, ZeroPages};
use super::pinned_file::PinnedFile;
use crate::Progress;
use crate::checksums::{PageChanges, Preview};
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::bytes::PeriodicSync;
use crate::files::overlay::Overlay;
use crate::history::History;
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_logic::ltx::Header;

/// Writes to the file of one database. The caller holds the locks that keep readers away from the changed pages.
pub struct FileWriter<'a> {
    location: &'a Location,
    handles: &'a FileHandles,
    /// The connections to the kernel's cache and to the Raft log's committed mark.
    services: &'a DaemonServices,
    /// The last committed transaction, with the checksum of every page.
    history: &'a History,
}

impl<'a> FileWriter<'a> {
    pub(crate) fn new(
        handles: &'a FileHandles,
        services: &'a DaemonServices,
        history: &'a History,
    ) -> Self {
        Self { location: handles.location(), handles, services, history }
    }

    /// Writes pages of the WAL into the database file, for an application's checkpoint. They need no overlay, because
    /// the cluster has committed them. The caller has synced the Raft log's committed mark, so that the file does not
    /// get ahead of what the next start replays.
    pub fn write_checkpointed(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        self.handles
            .files()?
            .write_checkpointed(data, offset)
            .map_err(|e| self.location.io_error("writing a checkpoint", "database", e))
    }

    /// Cuts the database file to its committed size, for an application's checkpoint.
    pub fn truncate_checkpointed(&self, len: u64) -> Result<(), StoreError> {
        // `history` learns that a local commit has become visible only when it looks at the wal-index. This is its last
        // chance: an application with `locking_mode=EXCLUSIVE` restarts the WAL next, without asking for a lock, and
        // the wal-index then shows no trace of the last commit.
        self.history.refresh_visible();
        self.handles
            .files()?
            .end_checkpoint(len)
            .map_err(|e| self.location.io_error("truncating after a checkpoint", "database", e))
    }

    /// Writes a committed transaction from `overlay` into the database file. Syncs the Raft log's committed mark first,
    /// so that the next start replays a transaction of which the file has only a part.
    pub(crate) fn write_overlay(
        &self,
        overlay: &Overlay,
        progress: Progress<'_>,
    ) -> Result<(), StoreError> {
        self.services.sync_committed_mark()?;
        // If this process is killed during the write, the next daemon has to know that the file is half written.
        self.history.save_before_file_write();
        let files = self.handles.files()?;
        // A reader inside the daemon, such as the backup, may hold no lock. It gets a copy of each page that is about
        // to be overwritten or cut off.
        let lockless_readers = self.history.state().watches.readers();
        for old_pages in lockless_readers {
            let beyond_new_end = (overlay.size(), u64::MAX);
            for (offset, len) in overlay.ranges().into_iter().chain([beyond_new_end]) {
                old_pages.save(&files.main, offset, len);
            }
        }
        overlay
            .flush_into(&files.main, progress)
            .map_err(|e| self.location.io_error("writing", "database", e))
    }

    /// Drops from the kernel's cache everything that the overlay has changed, so that nobody reads stale pages.
    pub(crate) fn invalidate(&self, overlay: &Overlay) {
        self.services.cache().invalidate_ranges(&overlay.ranges());
    }

    /// Tells the kernel the new size of the file by giving it the last page, so that no read is cut off at the old
    /// size.
    pub(crate) fn announce_file_size(&self) -> Result<(), StoreError> {
        let len = self.handles.database_len()?;
        // An empty database has the page size 0. SQLite's smallest one is 512.
        let page_bytes = u64::from(self.history.page_size().max(512)).min(len);
        let mut last_page = vec![0; usize::try_from(page_bytes).unwrap_or(0)];
        let read = self.handles.read_database(len - page_bytes, &mut last_page)?;
        last_page.truncate(read);
        self.services.cache().announce_growth(len - page_bytes, &last_page);
        Ok(())
    }

    /// At startup, copies the *pinned file* into the database file, if the database's metadata names one. Such a file holds
    /// durable pages that the database file lacks. They are either pages of the WAL that no checkpoint could copy because of
    /// a long-running reader, or a snapshot that was being installed.
    pub(crate) fn apply_pinned(&self) -> Result<(), StoreError> {
        let metadata = self.history.metadata();
        let Some(pinned) = PinnedFile::from_metadata(self.location, &metadata) else {
            return Ok(());
        };
        let mut pages = pinned.open(self.location)?;
        self.replay_pages(&mut pages)?;
        pages.finish().map_err(|e| self.location.ltx_error(e))?;
        Ok(())
    }

    /// At startup, writes the pages of `source` into the database file, sets its size, and updates the page checksums.
    /// The result has the database's new size and checksum, which is computed from the bytes and not taken from `source`.
    pub(crate) fn replay_pages(&self, source: &mut impl PageSource) -> Result<Preview, StoreError> {
        let header = source.header();
        let writing = |e| self.location.io_error("replaying the log", "database", e);
        let files = self.handles.files()?;
        let main = &files.main;
        if header.page_size != self.history.page_size() {
            // With another page size, the old content is gone. Pages that are not written are
            // zeros.
            main.set_len(0).map_err(writing)?;
        }
        // In an LTX header, `commit` is the size of the database after the transaction, in pages.
        let mut changes = PageChanges::new(header.page_size, header.commit);
        // A transaction can grow the database by pages that it never writes. Such gaps are filled with zeros.
        let mut gaps = ZeroPages::new(&header, self.history.pages());
        let mut sync = PeriodicSync::new(main);
        let mut page = Vec::new();
        while let Some(pgno) =
            source.next_page(&mut page).map_err(|e| self.location.ltx_error(e))?
        {
            while let Some(gap) = gaps.next_before(pgno) {
                self.write_zero_page(&header, gap)?;
            }
            changes.add_page(pgno, &page).map_err(|e| self.location.change_error(e))?;
            main.write_all_at(&page, offset_of(&header, pgno)).map_err(writing)?;
            sync.wrote(page.len()).map_err(writing)?;
        }
        while let Some(gap) = gaps.next_remaining() {
            self.write_zero_page(&header, gap)?;
        }
        let end = u64::from(header.commit) * u64::from(header.page_size);
        main.set_len(end).map_err(writing)?;
        Ok(self.history.record_replayed_pages(&changes, &header))
    }

    fn write_zero_page(&self, header: &Header, pgno: u32) -> Result<(), StoreError> {
        let zeros = vec![0; header.page_size as usize];
        self.handles
            .files()?
            .main
            .write_all_at(&zeros, offset_of(header, pgno))
            .map_err(|e| self.location.io_error("replaying the log", "database", e))
    }

    /// Writes those pages of a snapshot that `changes` lists, and sets the size of the file.
    pub(crate) fn install_snapshot_pages(
        &self,
        snapshot: &PinnedFile,
        changes: &PageChanges,
    ) -> Result<(), StoreError> {
        let mut pages = snapshot.open(self.location)?;
        let header = pages.header();
        let size = u64::from(header.page_size);
        let end = u64::from(header.commit) * size;
        let writing = |e| self.location.io_error("writing", "database", e);
        let files = self.handles.files()?;
        let main = &files.main;
        // Cut the file first, so that old bytes beyond the new end do not come back when it grows again. With another
        // page size, none of the old content stays.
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

/// Returns the offset at which a page begins in the database file.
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
        writer.write_overlay(&overlay, &|_, _| Ok(())).unwrap();
        writer.announce_file_size().unwrap();
        assert!(fixture.file()[4096..] == [7; 8192]);
        assert_eq!(*fixture.mount.size.lock(), 3 * 4096);
        let mut page = Vec::new();
        point.locations.read_page(2, &mut page).unwrap();
        assert!(page == fixture.image()[4096..]);
    }
}
