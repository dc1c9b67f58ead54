//! The database file, the WAL and the wal-index of one database, while they are open.
//!
//! These are the real files in the node's data directory, from which the FUSE mount serves applications. Each time they
//! are opened, the daemon creates a new wal-index `shm-<generation>` and a [`RestartFile`] `live-<generation>`, where
//! the *generation* is a rising number. If the daemon restarts while applications have the database open, the next one
//! reopens the same generation.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{RwLock, RwLockReadGuard};

use super::bytes::{file_len, read_full, remove_if_there, reserve_space};
use super::restart_file::RestartFile;
use super::shm::{Shm, ShmView};
use super::shown_frames::ShownFrames;
use crate::error::{StoreError, io_at};
use litefs_py_base::JournalMode;
use litefs_py_logic::sqlite::wal_index::{self, REGION_SIZE};
use litefs_py_logic::sqlite::{IndexHeader, Salts};

/// Size of a new wal-index, in bytes.
pub const SHM_LEN: u64 = REGION_SIZE as u64;

/// Disk space for the WAL is reserved at most this far ahead, so that few transactions need a system call for it.
const WAL_AHEAD_BYTES_MAX: u64 = 256 << 10;

/// The open files of a database. They are closed when the last owner drops them.
pub struct OpenFiles {
    /// The database file.
    pub(crate) main: File,
    pub(crate) wal: File,
    /// The offset up to which the WAL has disk space. It only changes under the WAL write lock.
    wal_reserved_bytes: AtomicU64,
    /// The wal-index.
    pub(crate) shm: Shm,
    /// The frames of the WAL that the mount *shows* in the database file: it answers a read of the file with their
    /// pages, as if a checkpoint had copied them. A program that copies the file alone then gets all transactions.
    pub(crate) shown: RwLock<ShownFrames>,
    /// The state that the next daemon needs to resume with these files.
    pub(crate) restart: RestartFile,
}

/// What is remembered of files that are closed. Their WAL is empty.
#[derive(Debug, Clone, Copy)]
pub struct ClosedFiles {
    pub mode: JournalMode,
    /// Size of the database file, in bytes.
    pub len: u64,
}

impl OpenFiles {
    /// Opens the files, and creates the wal-index and the restart file of this generation. The WAL must be empty.
    pub(crate) fn open(directory: &Path, generation: u64) -> Result<Self, StoreError> {
        let main = open(&directory.join("database"))?;
        let wal = open(&directory.join("wal"))?;
        let len = file_len(&main, &directory.join("database"))?;
        let path = directory.join(format!("shm-{generation}"));
        let making = |e| io_at("making the wal-index", &path)(e);
        let shm = Shm::create(&path).map_err(making)?;
        init_wal_index(&shm.view().map_err(making)?, page_size(&main), len).map_err(making)?;
        let path = restart_file_path(directory, generation);
        let restart = RestartFile::create(&path).map_err(io_at("making", &path))?;
        Ok(Self::new(main, wal, shm, restart))
    }

    /// Opens the files that the previous daemon left. Applications still have them open.
    pub(crate) fn reopen(directory: &Path, generation: u64) -> Result<Self, StoreError> {
        let main = open(&directory.join("database"))?;
        let wal = open(&directory.join("wal"))?;
        let path = directory.join(format!("shm-{generation}"));
        let shm = Shm::reopen(&path).map_err(io_at("opening the wal-index", &path))?;
        let path = restart_file_path(directory, generation);
        let restart = RestartFile::reopen(&path).map_err(io_at("opening", &path))?;
        Ok(Self::new(main, wal, shm, restart))
    }

    fn new(main: File, wal: File, shm: Shm, restart: RestartFile) -> Self {
        let wal_reserved_bytes = AtomicU64::new(0);
        Self { main, wal, wal_reserved_bytes, shm, shown: RwLock::default(), restart }
    }

    /// Locks the shown frames for reading. No checkpoint ends while the guard is held.
    pub fn shown_frames(&self) -> RwLockReadGuard<'_, ShownFrames> {
        self.shown.read()
    }

    /// Writes one page of a checkpoint into the database file, and stops showing a frame in its place.
    pub(crate) fn write_checkpointed(&self, page: &[u8], offset: u64) -> std::io::Result<()> {
        self.main.write_all_at(page, offset)?;
        self.shown.write().note_copied(offset);
        Ok(())
    }

    /// Sets the size of the database file after a checkpoint has copied the whole WAL.
    pub(crate) fn end_checkpoint(&self, len: u64) -> std::io::Result<()> {
        if self.main.metadata()?.len() != len {
            self.main.set_len(len)?;
        }
        self.forget_shown_frames();
        Ok(())
    }

    /// Stops showing frames in the database file, because the file has all of them.
    pub(crate) fn forget_shown_frames(&self) {
        *self.shown.write() = ShownFrames::default();
    }

    /// Removes the restart file and the wal-index after the files were closed. The next open creates new ones.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn remove_index(&self) -> Result<(), StoreError> {
        // The restart file goes first, because the next daemon would resume from it and need the wal-index.
        let both = [self.restart.path(), self.shm.path()];
        both.into_iter().try_for_each(|path| remove_if_there(path).map_err(io_at("removing", path)))
    }

    /// Invalidates the wal-index. Applications that still have the database open get `SQLITE_CANTOPEN` from now on.
    pub fn invalidate_index(&self) -> std::io::Result<()> {
        self.shm.view().map(|view| view.invalidate())
    }

    /// The WAL file, as applications write and read it. Change its size only with [`Self::truncate_wal`].
    pub fn wal(&self) -> &File {
        &self.wal
    }

    /// Sets the size of the WAL. That frees the space that was reserved beyond it.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn truncate_wal(&self, len: u64) -> std::io::Result<()> {
        self.wal_reserved_bytes.store(0, Ordering::Release);
        self.wal.set_len(len)
    }

    /// Reserves disk space for `len` bytes after the last frame, which ends at `offset`, so that a full disk cannot
    /// refuse a committed transaction.
    pub(crate) fn reserve_wal(&self, offset: u64, len: u64) -> std::io::Result<()> {
        let end = offset.saturating_add(len);
        if end <= self.wal_reserved_bytes.load(Ordering::Acquire) {
            return Ok(());
        }
        // Reserves `ahead` bytes more than asked for, and returns the offset at which the reserved space ends.
        let reserve = |ahead: u64| {
            let reserved = reserve_space(&self.wal, offset, len.saturating_add(ahead));
            reserved.map(|()| end.saturating_add(ahead))
        };
        // Try to double the WAL's space, within the limit. If the disk is too full for that, it may still have room for
        // the transaction itself.
        let reserved = reserve(end.min(WAL_AHEAD_BYTES_MAX)).or_else(|_| reserve(0))?;
        self.wal_reserved_bytes.store(reserved, Ordering::Release);
        Ok(())
    }

    /// The file behind the wal-index. Whoever passes it to the kernel keeps `self` alive, because
    /// the database gets another wal-index once its files were closed.
    pub fn shm(&self) -> &File {
        self.shm.backing_file()
    }
}

/// The name of a [`RestartFile`] begins with this. The generation of its wal-index follows.
pub const RESTART_FILE_PREFIX: &str = "live-";

pub fn restart_file_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(format!("{RESTART_FILE_PREFIX}{generation}"))
}

/// Opens a file for reading and writing, and creates it if necessary.
pub fn open(path: &Path) -> Result<File, StoreError> {
    let options = File::options().read(true).write(true).create(true).truncate(false).open(path);
    options.map_err(io_at("opening", path))
}

/// The page size in the database's header (SQLite file format, 1.3.2); 0 if the file is empty.
fn page_size(main: &File) -> u32 {
    let mut bytes = [0; 2];
    match read_full(main, 16, &mut bytes).map(|_| u16::from_be_bytes(bytes)) {
        Ok(1) => 65_536,
        Ok(size) => u32::from(size),
        Err(_) => 0,
    }
}

/// The journal mode in the database's header. An empty file counts as rollback mode.
pub fn journal_mode(main: &File) -> std::io::Result<JournalMode> {
    let mut bytes = [0; 2];
    read_full(main, 18, &mut bytes)?;
    Ok(if bytes == [2, 2] { JournalMode::Wal } else { JournalMode::Rollback })
}

/// Writes the wal-index of an empty WAL. The daemon does this before anybody else has it open, so that no application
/// has to recover it. `len` is the size of the database file in bytes. Without the number of pages, SQLite would ask
/// for the size of the file in each transaction (`pagerPagecount`).
fn init_wal_index(view: &ShmView, page_size: u32, len: u64) -> Result<(), std::io::Error> {
    let header = IndexHeader {
        change: rand::random(),
        big_endian: false,
        page_size,
        max_frame: 0,
        pages: len.checked_div(page_size.into()).unwrap_or(0) as u32,
        frame_checksum: (0, 0),
        salts: Salts(rand::random()),
    };
    wal_index::initialise(view, &header).map_err(std::io::Error::other)
}
