//! Holds back the writes of a local transaction in rollback-journal mode until the cluster has committed it.
//!
//! In that mode, SQLite writes into the database file before it commits. The FUSE mount passes these writes to
//! [`RollbackOverlay`], which keeps them in an [`Overlay`] beside the file. The writer itself reads through the
//! overlay. When the Raft log has accepted the transaction, [`RollbackOverlay::commit`] writes it into the file.
//! Otherwise [`RollbackOverlay::discard`] drops it.
//!
//! Two methods edit the database header in the overlay just before the commit, for the sake of the other nodes:
//! [`RollbackOverlay::increment_change_counter`] and [`RollbackOverlay::preserve_mode_in_header`].
//!
//! # Rules
//!
//! - **Only committed pages in the file.** Database files hold only committed pages, and uncommitted ones stay in an
//!   overlay. Without that, a writer with a rollback journal is killed, another node's commit is applied, and the next
//!   reader plays the journal back over it.

use std::sync::Arc;

use parking_lot::Mutex;

use super::file_writer::FileWriter;
use crate::checksums::Preview;
use crate::error::StoreError;
use crate::file_handles::FileHandles;
use crate::files::bytes::read_full;
use crate::files::overlay::Overlay;
use crate::history::History;
use crate::journal_choice::{CHANGE_COUNTER, VALID_FOR, VERSIONS};
use crate::location::Location;
use crate::ports::DaemonServices;
use litefs_py_base::EntryId;

/// The database file as a local writer sees it, with the changes that the cluster has not committed yet.
pub struct RollbackOverlay {
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    /// The connections to the kernel's cache of the mount and to the Raft log.
    services: Arc<DaemonServices>,
    /// The last committed transaction, with the checksum of every page.
    history: Arc<History>,
    /// The writes of the running transaction, or `None` between transactions.
    overlay: Mutex<Option<Overlay>>,
}

impl RollbackOverlay {
    pub(crate) fn new(
        handles: Arc<FileHandles>,
        services: Arc<DaemonServices>,
        history: Arc<History>,
    ) -> Self {
        Self {
            location: Arc::clone(handles.location()),
            handles,
            services,
            history,
            overlay: Mutex::new(None),
        }
    }

    /// Keeps an application's write to the database file in the overlay. Not for writes of a
    /// checkpoint.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), StoreError> {
        let mut slot = self.overlay.lock();
        let overlay = self.get_or_create(&mut slot)?;
        overlay
            .write(&self.handles.files()?.main, &self.location.directory(), offset, data)
            .map_err(|e| self.location.io_error("writing to the overlay", "database", e))
    }

    /// Keeps an application's truncation of the database file in the overlay. Does nothing if the
    /// file has that size already, because VACUUM truncates once more after its commit point.
    pub fn truncate(&self, len: u64) -> Result<(), StoreError> {
        let mut slot = self.overlay.lock();
        if slot.is_none() && self.handles.database_len()? == len {
            return Ok(());
        }
        let overlay = self.get_or_create(&mut slot)?;
        overlay
            .truncate(&self.handles.files()?.main, &self.location.directory(), len)
            .map_err(|e| self.location.io_error("truncating the overlay", "database", e))
    }

    /// Size of the database file as its writer sees it, in bytes.
    pub fn size(&self) -> Result<u64, StoreError> {
        match &*self.overlay.lock() {
            Some(overlay) => Ok(overlay.size()),
            None => self.handles.database_len(),
        }
    }

    /// Reads the database file as its writer sees it. Returns fewer bytes than the buffer has only
    /// at the end. Nobody else reads while there is an overlay, because the writer holds the
    /// database exclusively.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StoreError> {
        let slot = self.overlay.lock();
        if let Some(overlay) = &*slot {
            overlay.read(&self.handles.files()?.main, offset, buffer)
        } else {
            drop(slot);
            read_full(&self.handles.files()?.main, offset, buffer)
        }
        .map_err(|e| self.location.io_error("reading", "database", e))
    }

    /// Whether a writer has uncommitted changes.
    pub fn has_changes(&self) -> bool {
        self.overlay.lock().is_some()
    }

    /// Increments the change counter for a transaction with a rollback journal. With `locking_mode=EXCLUSIVE`, SQLite
    /// increments it only once while it holds the lock, so programs on other nodes would keep stale pages.
    ///
    /// # Errors
    /// The overlay cannot be read or written.
    pub fn increment_change_counter(&self) -> Result<(), StoreError> {
        let mut committed = [0; 4];
        self.handles.read_database(CHANGE_COUNTER, &mut committed)?;
        let next = u32::from_be_bytes(committed).wrapping_add(1).to_be_bytes();
        self.write(CHANGE_COUNTER, &next)?;
        // SQLite trusts the page count in the header only if the version-valid-for number equals the counter.
        self.write(VALID_FOR, &next)
    }

    /// Undoes the writer's change of the journal mode in the header (bytes 18 and 19) before its transaction commits.
    /// The header is replicated, and a program that leaves WAL mode must do so on its own node only. Returns whether
    /// there was a change to undo, which means that this node leaves WAL mode or stays out of it.
    ///
    /// # Errors
    /// The overlay cannot be read or written.
    pub fn preserve_mode_in_header(&self) -> Result<bool, StoreError> {
        let mut written = [0; 2];
        let mut committed = [0; 2];
        self.read(VERSIONS, &mut written)?;
        self.handles.read_database(VERSIONS, &mut committed)?;
        let is_mode_changed = written != committed;
        if is_mode_changed {
            self.write(VERSIONS, &committed)?;
        }
        Ok(is_mode_changed)
    }

    /// Writes the overlay into the database file after the Raft log entry `entry` has committed the transaction.
    /// `preview` has the database's size and checksums after it. Readers see it when the writer releases its lock.
    ///
    /// # Errors
    /// The cluster has committed the transaction, so the caller must stop the process rather than serve a file without
    /// it. The next start replays it from the Raft log.
    pub fn commit(&self, preview: &Preview, entry: EntryId) -> Result<(), StoreError> {
        // The previous transaction must be visible to readers, and be the one that this transaction builds on.
        {
            let state = self.history.state();
            self.history.check_published(&state)?;
            self.history.check_base(&state, preview.base)?;
        }
        let files = self.handles.files()?;
        let main = &files.main;
        let mut slot = self.overlay.lock();
        if let Some(overlay) = slot.as_mut() {
            let end = u64::from(preview.pages) * u64::from(preview.page_size);
            overlay
                .truncate(main, &self.location.directory(), end)
                .map_err(|e| self.location.io_error("truncating the overlay", "database", e))?;
            let ignore_progress: crate::Progress<'_> = &|_, _| Ok(());
            self.file_writer().write_overlay(overlay, ignore_progress)?;
        }
        // The kernel's cache needs no invalidation, because the application wrote these bytes through it.
        let snapshot_of = None;
        self.history.record_file_write(preview, entry, snapshot_of)?;
        *slot = None;
        Ok(())
    }

    /// Discards the overlay when the transaction was refused, was rolled back, or its writer died.
    /// The caller then removes the journal, and releases the lock last.
    pub fn discard(&self) {
        let overlay = self.overlay.lock().take();
        if let Some(overlay) = overlay {
            // The kernel's cache still has the discarded bytes, because the application wrote them through it.
            self.file_writer().invalidate(&overlay);
        }
    }

    /// Returns the overlay in `slot`, and creates it for the first change of a transaction.
    fn get_or_create<'a>(
        &self,
        slot: &'a mut Option<Overlay>,
    ) -> Result<&'a mut Overlay, StoreError> {
        if slot.is_none() {
            *slot = Some(Overlay::new(self.handles.database_len()?));
        }
        // The error cannot happen, because the slot is filled by now.
        slot.as_mut().ok_or_else(|| self.location.busy("its overlay is in use"))
    }

    /// Waits until no local COMMIT is half written, and keeps the next one waiting until the guard is dropped.
    pub(crate) fn pause(&self) -> impl Sized {
        self.overlay.lock()
    }

    fn file_writer(&self) -> FileWriter<'_> {
        FileWriter::new(&self.handles, &self.services, &self.history)
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::fixture::Fixture;
    use litefs_py_base::JournalMode;

    #[test]
    fn only_the_writer_sees_its_changes_until_they_are_committed() {
        let mut fixture = Fixture::new(JournalMode::Rollback);
        let before = fixture.file();
        let next = fixture.insert();
        let overlay = fixture.database.overlay();
        overlay.write(0, &fixture.image()).unwrap();
        let mut seen = vec![0; before.len()];
        overlay.read(0, &mut seen).unwrap();
        assert!(seen == fixture.image() && fixture.file() == before);
        overlay.commit(&fixture.preview(), next.entry).unwrap();
        assert!(fixture.file() == seen && !overlay.has_changes());
        assert_eq!(fixture.database.position(), next.position);
    }

    #[test]
    fn discarded_changes_leave_the_cache_of_the_kernel() {
        let fixture = Fixture::new(JournalMode::Rollback);
        let overlay = fixture.database.overlay();
        overlay.write(4096, &[1; 4096]).unwrap();
        overlay.discard();
        assert!(!overlay.has_changes());
        assert_eq!(*fixture.mount.invalidated.lock(), [(4096, 4096)]);
    }

    #[test]
    fn a_writer_that_leaves_wal_mode_does_not_change_the_mode_in_the_file() {
        let fixture = Fixture::new(JournalMode::Wal);
        let overlay = fixture.database.overlay();
        assert!(!overlay.preserve_mode_in_header().unwrap());
        overlay.write(18, &[1, 1]).unwrap();
        assert!(overlay.preserve_mode_in_header().unwrap());
        let mut versions = [0; 2];
        overlay.read(18, &mut versions).unwrap();
        assert_eq!(versions, [2, 2]);
    }
}
