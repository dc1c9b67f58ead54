//! Helpers for reading, removing, preallocating and syncing files.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::{FallocateFlags, fallocate};

use crate::error::{StoreError, io_at};
use litefs_py_base::durable::sync_error;

/// A removed file of at least this many bytes is freed by a separate thread.
const LARGE: u64 = 64 << 20;

/// Reads from `offset` until the buffer is full or the file ends. Returns the number of bytes read.
pub fn read_full(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while let Some(rest) = buffer.get_mut(done..).filter(|rest| !rest.is_empty()) {
        match file.read_at(rest, offset + done as u64) {
            Ok(0) => break,
            Ok(n) => done += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(done)
}

/// Like [`read_full`], but fills what is beyond the end of the file with zeros.
pub fn read_or_zeros(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
    let read = read_full(file, offset, buffer)?;
    buffer.get_mut(read..).unwrap_or_default().fill(0);
    Ok(())
}

/// Size of a file, in bytes.
pub fn file_len(file: &File, path: &Path) -> Result<u64, StoreError> {
    file.metadata().map(|m| m.len()).map_err(io_at("reading the size", path))
}

/// Removes a file. It need not exist.
pub fn remove_if_there(path: &Path) -> io::Result<()> {
    let content = large_content(path);
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => {
            if let Some(content) = content {
                std::thread::spawn(move || drop(content));
            }
            Ok(())
        }
    }
}

/// Opens the file if it is so large that freeing it takes long, about half a second for each GB. The file system frees
/// it when the last descriptor is closed.
fn large_content(path: &Path) -> Option<File> {
    let is_large =
        fs::symlink_metadata(path).is_ok_and(|meta| meta.is_file() && meta.len() >= LARGE);
    if is_large { File::open(path).ok() } else { None }
}

/// Reserves disk space without changing the size of the file, so that a full disk cannot refuse what the cluster has
/// committed. Does nothing on file systems that cannot reserve space.
pub fn reserve_space(file: &File, offset: u64, len: u64) -> io::Result<()> {
    if len == 0 || file.metadata()?.len() >= offset.saturating_add(len) {
        return Ok(());
    }
    match fallocate(file, FallocateFlags::KEEP_SIZE, offset, len) {
        Ok(()) | Err(rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Syncs a file each time [`Self::INTERVAL_BYTES`] more were written.
///
/// Otherwise gigabytes would wait in memory for a single sync at the end. Every other sync on the
/// machine, above all that of the Raft log, would have to wait for it.
pub struct PeriodicSync<'a> {
    file: &'a File,
    unsynced: usize,
}

impl<'a> PeriodicSync<'a> {
    /// Bytes between two syncs.
    pub const INTERVAL_BYTES: usize = 64 << 20;

    pub fn new(file: &'a File) -> Self {
        Self { file, unsynced: 0 }
    }

    /// Call this after each write, with the number of bytes written.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn wrote(&mut self, bytes: usize) -> io::Result<()> {
        self.unsynced += bytes;
        if self.unsynced >= Self::INTERVAL_BYTES {
            self.file.sync_data().map_err(sync_error)?;
            self.unsynced = 0;
        }
        Ok(())
    }
}
