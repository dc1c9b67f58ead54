//! Opens the files of a database when they are needed, and closes them when nobody uses them.
//!
//! A node can have thousands of databases, most of them idle. An idle database has no open file and no memory mapping.
//! Its size and journal mode are remembered ([`ClosedFiles`]), because the FUSE mount asks for them most often.
//!
//! These are the real files in the node's data directory, which applications see through the mount. Each time they are
//! opened, the database gets a new wal-index file (the *shm*), whose name has a rising number, the *generation*.

use std::fs::File;
use std::sync::Arc;

use super::error::{StoreError, io_at};
use super::files::bytes::{file_len, read_full, reserve_space};
use super::files::open_files::{self, ClosedFiles, OpenFiles};
use super::files::restart_file::RestartValue;
use super::location::Location;
use super::waiting::DiskMutex;
use litefs_py_base::JournalMode;
use litefs_py_logic::sqlite::{DatabaseHeader, header, wal_index};

/// The database file, the WAL and the wal-index of one database, whether they are open or closed.
pub struct FileHandles {
    location: Arc<Location>,
    files: DiskMutex<FileState>,
}

/// The open files of a database, or what is remembered of them while they are closed.
struct FileState {
    open: Option<Arc<OpenFiles>>,
    /// The state of the files when they were last closed.
    closed: ClosedFiles,
    /// The number in the name of the next wal-index. No number is used twice, because applications may still map an
    /// earlier wal-index, which must therefore never be truncated.
    generation: u64,
    /// Whether the database was deleted or moved away. Its files are then not opened again.
    is_released: bool,
}

impl FileHandles {
    /// Creates handles whose files stay closed until they are needed. Their first wal-index gets the number
    /// `generation`.
    pub(crate) fn closed(location: Location, closed: ClosedFiles, generation: u64) -> Self {
        let files = FileState { open: None, closed, generation, is_released: false };
        Self { location: Arc::new(location), files: DiskMutex::new(files) }
    }

    /// Creates handles for the files that the previous daemon had open, with the wal-index of this `generation`.
    pub(crate) fn inherited(
        location: Location,
        open: OpenFiles,
        mode: JournalMode,
        generation: u64,
    ) -> Self {
        let files = FileState {
            open: Some(Arc::new(open)),
            // This is not read while the files are open, and closing them replaces it.
            closed: ClosedFiles { mode, len: 0 },
            generation: generation + 1,
            is_released: false,
        };
        Self { location: Arc::new(location), files: DiskMutex::new(files) }
    }

    pub(crate) fn location(&self) -> &Arc<Location> {
        &self.location
    }

    /// The open files. Opens them if they are closed.
    ///
    /// # Errors
    /// The file system reports an error, or too many files are open.
    pub fn files(&self) -> Result<Arc<OpenFiles>, StoreError> {
        let mut files = self.files.lock();
        if let Some(open) = &files.open {
            return Ok(Arc::clone(open));
        }
        if files.is_released {
            return Err(self.location.invalid("it was deleted"));
        }
        let generation = files.generation;
        files.generation += 1;
        let open = Arc::new(OpenFiles::open(&self.location.directory(), generation)?);
        files.open = Some(Arc::clone(&open));
        Ok(open)
    }

    /// The open files, or what is remembered of them if they are closed.
    pub(crate) fn files_if_open(&self) -> Result<Arc<OpenFiles>, ClosedFiles> {
        let files = self.files.lock();
        files.open.clone().ok_or(files.closed)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.files.lock().open.is_some()
    }

    /// Whether there is nothing left to close. That is so if the files are closed.
    ///
    /// It is also so if the WAL is empty and the daemon maps the wal-index through its own mount ([`Self::use_shm`]).
    /// Such files stay open for good: unmapping would make the kernel write the wal-index back through the mount, and
    /// the daemon would wait for itself.
    pub fn has_nothing_to_close(&self) -> bool {
        let Ok(files) = self.files_if_open() else { return true };
        if !files.shm.is_through_mount() {
            return false;
        }
        let Ok(view) = files.shm.view() else { return false };
        wal_index::read_header(&view).is_ok_and(|live| live.max_frame == 0)
    }

    /// Bytes of the database file.
    pub(crate) fn database_len(&self) -> Result<u64, StoreError> {
        match self.files_if_open() {
            Ok(files) => file_len(&files.main, &self.location.directory().join("database")),
            Err(closed) => Ok(closed.len),
        }
    }

    /// The size that the database file appears to have while the mount answers reads of it with pages from the WAL, as
    /// it does so that `cp` gets all transactions without a checkpoint. Returns 0 while the mount does not do that.
    pub fn shown_len(&self) -> u64 {
        self.files_if_open().map_or(0, |files| files.shown_frames().file_bytes())
    }

    /// Bytes of the WAL file.
    pub fn wal_len(&self) -> Result<u64, StoreError> {
        match self.files_if_open() {
            Ok(files) => file_len(&files.wal, &self.location.directory().join("wal")),
            Err(_) => Ok(0),
        }
    }

    /// Bytes of the wal-index.
    pub fn shm_len(&self) -> Result<u64, StoreError> {
        match self.files_if_open() {
            Ok(files) => file_len(files.shm(), files.shm.path()),
            Err(_) => Ok(open_files::SHM_LEN),
        }
    }

    /// Reads the committed content of the database file. Returns fewer bytes than the buffer has only at the end. The
    /// mount uses `RollbackOverlay::read` instead, which includes a writer's uncommitted pages.
    pub fn read_database(&self, offset: u64, buffer: &mut [u8]) -> Result<usize, StoreError> {
        read_full(&self.files()?.main, offset, buffer)
            .map_err(|e| self.location.io_error("reading", "database", e))
    }

    /// The header of the database file. `None` while the file is empty.
    pub fn header(&self) -> Result<Option<DatabaseHeader>, StoreError> {
        let mut bytes = [0; header::SIZE];
        let read = self.read_database(0, &mut bytes)?;
        if read == 0 {
            return Ok(None);
        }
        match DatabaseHeader::parse(bytes.get(..read).unwrap_or_default()) {
            Ok(header) => Ok(Some(header)),
            Err(source) => Err(StoreError::Header { name: self.location.name().clone(), source }),
        }
    }

    /// The journal mode in the file's header, which is the same on all nodes.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn mode_in_file(&self) -> Result<JournalMode, StoreError> {
        match self.files_if_open() {
            Ok(files) => open_files::journal_mode(&files.main)
                .map_err(|e| self.location.io_error("reading", "database", e)),
            Err(closed) => Ok(closed.mode),
        }
    }

    /// Maps the wal-index from `through_mount`, which is the same file opened through the mount. Where the kernel has
    /// no FUSE passthrough, that is the only way to share its memory with applications.
    ///
    /// Call it before any application opens the shm, while nobody can write to it, and not from a
    /// FUSE worker.
    pub fn use_shm(&self, through_mount: File) -> Result<(), StoreError> {
        let files = self.files()?;
        let shm = &files.shm;
        shm.remap_through_mount(through_mount)
            .map_err(io_at("mapping the wal-index through the mount", shm.path()))
    }

    /// Saves a value with which the next daemon can take over the open files, if this one restarts.
    pub(crate) fn save_for_restart(&self, value: RestartValue, bytes: &[u8]) {
        // If the files are closed, no application uses them and there is nothing to resume.
        let Ok(files) = self.files_if_open() else { return };
        if let Err(error) = files.restart.write(value, bytes) {
            tracing::warn!(
                database = %self.location.name(), ?value, %error,
                "could not save the restart state; programs that have the database open will have to open it again after a restart of this node"
            );
        }
    }

    /// Reserves disk space for a database file of this size.
    pub(crate) fn reserve_database(&self, bytes: u64) -> Result<(), StoreError> {
        let have = self.database_len()?;
        reserve_space(&self.files()?.main, have, bytes.saturating_sub(have))
            .map_err(|e| self.location.io_error("reserving space", "database", e))
    }

    /// Closes the files if nobody uses them and the WAL is empty, and returns them. Returns `None` if they stay open or
    /// were closed already. `before_closing` runs once closing is certain, while nobody can get the files. If it fails,
    /// they stay open.
    pub(crate) fn close_if_unused(
        &self,
        before_closing: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<Option<OpenFiles>, StoreError> {
        let mut files = self.files.lock();
        let Some(open) = &files.open else { return Ok(None) };
        // Everybody gets the files under this lock, so the count cannot grow now.
        if Arc::strong_count(open) > 1 || open.shm.is_used() {
            return Ok(None);
        }
        let path = self.location.directory().join("database");
        let view = open.shm.view().map_err(io_at("mapping the wal-index", open.shm.path()))?;
        let live = wal_index::read_header(&view).map_err(|e| self.location.index_error(e))?;
        // The WAL still has frames.
        if live.max_frame != 0 {
            return Ok(None);
        }
        drop(view);
        // The WAL file may still have old bytes from before its last restart.
        if file_len(&open.wal, &path)? != 0 {
            open.truncate_wal(0).map_err(io_at("emptying the WAL", &path))?;
        }
        let mode = open_files::journal_mode(&open.main).map_err(io_at("reading", &path))?;
        files.closed = ClosedFiles { mode, len: file_len(&open.main, &path)? };
        before_closing()?;
        Ok(files.open.take().and_then(Arc::into_inner))
    }

    /// Continues with a copy of the wal-index, and returns the files that have the old one, or `None` if they are
    /// closed.
    pub(crate) fn replace_index(&self) -> Result<Option<Arc<OpenFiles>>, StoreError> {
        let mut files = self.files.lock();
        let Some(old) = files.open.clone() else { return Ok(None) };
        let generation = files.generation;
        files.generation += 1;
        let new = OpenFiles::open(&self.location.directory(), generation)?;
        old.shm.move_to(&new.shm).map_err(io_at("copying the wal-index to", new.shm.path()))?;
        files.open = Some(Arc::new(new));
        Ok(Some(old))
    }

    /// Closes the files as soon as their last user is done. They are not opened again.
    pub(crate) fn release(&self) {
        let open = {
            let mut files = self.files.lock();
            files.is_released = true;
            files.open.take()
        };
        // Closing can wait for the disk, so it happens after the lock is released.
        drop(open);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::{Fixture, PAGE_BYTES};

    #[test]
    fn closed_files_are_described_without_opening_them() {
        let fixture = Fixture::new(JournalMode::Wal);
        let handles = fixture.database.handles();
        let first = handles.close_if_unused(|| Ok(())).unwrap().unwrap();
        assert_eq!(handles.database_len().unwrap(), 2 * PAGE_BYTES as u64);
        assert_eq!(handles.mode_in_file().unwrap(), JournalMode::Wal);
        assert!(!handles.is_open());
        assert_ne!(handles.files().unwrap().shm.path(), first.shm.path());
    }

    #[test]
    fn files_stay_open_while_they_are_used_or_the_wal_has_frames() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        let used = fixture.database.files().unwrap();
        assert!(fixture.database.handles().close_if_unused(|| Ok(())).unwrap().is_none());
        drop(used);
        fixture.append();
        assert!(fixture.database.handles().close_if_unused(|| Ok(())).unwrap().is_none());
    }

    #[test]
    fn files_stay_open_if_the_last_step_before_closing_fails() {
        let fixture = Fixture::new(JournalMode::Wal);
        let handles = fixture.database.handles();
        assert!(handles.close_if_unused(|| Err(handles.location.busy("not now"))).is_err());
        assert!(handles.is_open());
    }

    #[test]
    fn files_that_were_let_go_are_not_opened_again() {
        let fixture = Fixture::new(JournalMode::Wal);
        fixture.database.handles().release();
        assert!(matches!(fixture.database.files(), Err(StoreError::Invalid { .. })));
    }

    #[test]
    fn a_replaced_index_has_the_same_frames() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.append();
        let tip = fixture.database.wal().tip().unwrap();
        let old = fixture.database.handles().replace_index().unwrap().unwrap();
        assert_ne!(fixture.database.files().unwrap().shm.path(), old.shm.path());
        assert_eq!(fixture.database.wal().tip().unwrap(), tip);
    }
}
