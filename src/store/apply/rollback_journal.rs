//! The writes of local transactions in rollback-journal mode.
//!
//! SQLite writes into the database file before it commits. These writes are kept in an [`Overlay`]
//! beside the file until the transaction is committed by the cluster (Rule 8). The writer itself
//! reads through the overlay.

use parking_lot::MutexGuard;

use crate::checksums::Preview;
use crate::database::Database;
use crate::error::StoreError;
use crate::files::bytes::read_full;
use crate::files::overlay::Overlay;
use litefs_py_base::EntryId;

impl Database {
    /// Keeps an application's write to the database file in the overlay. Not for writes of a
    /// checkpoint.
    pub fn overlay_write(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        let mut slot = self.overlay_slot();
        let overlay = self.overlay(&mut slot)?;
        overlay
            .write(&self.files()?.main, &self.folder(), offset, data)
            .map_err(|e| self.io("writing to the overlay", "database", e))
    }

    /// Keeps an application's truncation of the database file in the overlay. Does nothing if the
    /// file has that size already, because VACUUM truncates once more after its commit point.
    pub fn overlay_truncate(&self, len: u64) -> Result<(), StoreError> {
        let mut slot = self.overlay_slot();
        if slot.is_none() && self.len()? == len {
            return Ok(());
        }
        let overlay = self.overlay(&mut slot)?;
        overlay
            .truncate(&self.files()?.main, &self.folder(), len)
            .map_err(|e| self.io("truncating the overlay", "database", e))
    }

    /// Size of the database file as its writer sees it, in bytes.
    pub fn size_with_overlay(&self) -> Result<u64, StoreError> {
        match &*self.overlay_slot() {
            Some(overlay) => Ok(overlay.size()),
            None => self.len(),
        }
    }

    /// Reads the database file as its writer sees it. Returns fewer bytes than the buffer has only
    /// at the end. Nobody else reads while there is an overlay, because the writer holds the
    /// database exclusively.
    pub fn read_with_overlay(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StoreError> {
        let slot = self.overlay_slot();
        if let Some(overlay) = &*slot {
            overlay.read(&self.files()?.main, offset, buffer)
        } else {
            drop(slot);
            read_full(&self.files()?.main, offset, buffer)
        }
        .map_err(|e| self.io("reading", "database", e))
    }

    /// Whether a writer has uncommitted changes.
    pub fn has_overlay(&self) -> bool {
        self.overlay_slot().is_some()
    }

    /// Writes the overlay into the database file after this entry has committed the transaction.
    /// Readers see it when the writer releases its lock.
    ///
    /// # Errors
    /// The cluster has committed the transaction, so the caller must stop the process (Rule 7). The
    /// next start replays it from the log.
    pub fn overlay_commit(&self, preview: &Preview, entry: EntryId) -> Result<(), StoreError> {
        {
            let state = self.state();
            self.check_published(&state)?;
            self.check_base(&state, preview.base)?;
        }
        let files = self.files()?;
        let main = &files.main;
        let mut slot = self.overlay_slot();
        if let Some(overlay) = slot.as_mut() {
            let end = u64::from(preview.pages) * u64::from(preview.page_size);
            overlay
                .truncate(main, &self.folder(), end)
                .map_err(|e| self.io("truncating the overlay", "database", e))?;
            self.write_down(overlay)?;
        }
        // The kernel's cache has these bytes already, because the application wrote them through
        // it.
        self.adopt_in_place(preview, entry, None)?;
        *slot = None;
        Ok(())
    }

    /// Discards the overlay when the transaction was refused, was rolled back, or its writer died.
    /// The caller then removes the journal, and releases the lock last.
    pub fn overlay_drop(&self) {
        let overlay = self.overlay_slot().take();
        if let Some(overlay) = overlay {
            self.invalidate(&overlay);
        }
    }

    /// Drops from the kernel's cache everything that the overlay had changed (Rule 16).
    pub(crate) fn invalidate(&self, overlay: &Overlay) {
        self.cache().invalidate_ranges(&overlay.ranges());
    }

    /// Tells the kernel the new size of the file (Rule 16).
    pub(crate) fn tell_end(&self) -> Result<(), StoreError> {
        let len = self.len()?;
        let size = u64::from(self.page_size().max(512)).min(len);
        let mut last = vec![0; usize::try_from(size).unwrap_or(0)];
        let read = self.read_database(len - size, &mut last)?;
        last.truncate(read);
        self.cache().grown(len - size, &last);
        Ok(())
    }

    fn overlay_slot(&self) -> MutexGuard<'_, Option<Overlay>> {
        self.overlay.lock()
    }

    fn overlay<'a>(&self, slot: &'a mut Option<Overlay>) -> Result<&'a mut Overlay, StoreError> {
        if slot.is_none() {
            *slot = Some(Overlay::new(self.len()?));
        }
        slot.as_mut().ok_or_else(|| self.busy("its overlay is in use"))
    }
}
