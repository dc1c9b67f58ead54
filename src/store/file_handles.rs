//! Opens the files of a database when they are needed, and closes them when nobody uses them.
//!
//! A node can have thousands of databases, most of them idle. An idle database has no open file and
//! no memory mapping. Its size and journal mode are remembered ([`Closed`]), because they are asked
//! for most often.

use std::sync::Arc;

use super::checksum_file::ChecksumFile;
use super::database::Database;
use super::error::{StoreError, io_at};
use super::files::bytes::file_len;
use super::files::open_files::{Closed, OpenFiles, journal_mode};
use super::progress::save_applied;

impl Database {
    /// The open files. Opens them if they are closed.
    ///
    /// # Errors
    /// The file system reports an error, or too many files are open.
    pub fn files(&self) -> Result<Arc<OpenFiles>, StoreError> {
        let mut files = self.files.lock();
        if let Some(open) = &files.open {
            return Ok(Arc::clone(open));
        }
        if files.gone {
            return Err(self.invalid("it was deleted"));
        }
        files.generation += 1;
        let open = Arc::new(OpenFiles::open(&self.folder(), files.generation - 1)?);
        files.open = Some(Arc::clone(&open));
        Ok(open)
    }

    /// The open files, or what is remembered of them if they are closed.
    pub(super) fn files_if_open(&self) -> Result<Arc<OpenFiles>, Closed> {
        let files = self.files.lock();
        files.open.clone().ok_or(files.closed)
    }

    pub(super) fn is_open(&self) -> bool {
        self.files.lock().open.is_some()
    }

    /// Whether the files are closed, or can stay open without harm: a wal-index that is mapped
    /// through the mount is never unmapped, because the kernel writes it back first, and the daemon
    /// would wait for itself (see `mount`).
    pub fn has_closed_files(&self) -> bool {
        let Ok(files) = self.files_if_open() else { return true };
        let is_empty = || {
            let live = files.shm.view().ok().and_then(|view| self.live_header(&view).ok());
            live.is_some_and(|live| live.max_frame == 0)
        };
        files.shm.is_through_mount() && is_empty()
    }

    /// Closes the files if nobody uses them and the WAL is empty. The caller makes sure that no
    /// application has one of them open. It then removes the wal-index
    /// ([`OpenFiles::remove_index`]), which can take the disk a while.
    ///
    /// # Errors
    /// The file system reports an error. The files then stay open.
    pub fn close_files(&self) -> Result<Option<OpenFiles>, StoreError> {
        if self.has_overlay() || self.journal(false)?.is_some() {
            return Ok(None);
        }
        let mut state = self.state();
        let mut files = self.files.lock();
        let Some(open) = &files.open else { return Ok(None) };
        // Everybody gets the files under this lock, so the count cannot grow now.
        if Arc::strong_count(open) > 1 || open.shm.is_used() || !state.is_published() {
            return Ok(None);
        }
        let path = self.folder().join("database");
        let view = open.shm.view().map_err(io_at("mapping the wal-index", open.shm.path()))?;
        if self.live_header(&view)?.max_frame != 0 {
            return Ok(None);
        }
        drop(view);
        if file_len(&open.wal, &path)? != 0 {
            open.truncate_wal(0).map_err(io_at("emptying the WAL", &path))?;
        }
        let mode = journal_mode(&open.main).map_err(io_at("reading", &path))?;
        files.closed = Closed { mode, len: file_len(&open.main, &path)? };
        // The database file holds every transaction.
        (state.head.tip, state.visible.tip) = (None, None);
        save_applied(&self.folder(), &state)?;
        if matches!(state.sums, ChecksumFile::Open(_)) {
            state.sums = ChecksumFile::Closed;
        }
        Ok(files.open.take().and_then(Arc::into_inner))
    }

    /// Call this when the database was deleted or moved away. Its files are closed as soon as their
    /// last user is done, and are not opened again.
    pub fn let_go_of_files(&self) {
        let open = {
            let mut files = self.files.lock();
            files.gone = true;
            files.open.take()
        };
        drop(open);
        self.close_journal();
    }
}
