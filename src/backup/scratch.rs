//! Temporary space on the local disk, for uploads and downloads.

use std::fs::{self, File};
use std::path::Path;

use super::error::{BackupError, io_at};

/// Fails unless the disk of this directory or file has this many bytes free.
pub fn check_room(path: &Path, needed: u64) -> Result<(), BackupError> {
    let disk = rustix::fs::statvfs(path).map_err(|error| io_at("reading", path)(error.into()))?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if free < needed {
        return Err(BackupError::NoRoom { path: path.to_owned(), needed, free });
    }
    Ok(())
}

/// Creates a directory that can take this many bytes. They may use half of what is free: a full disk would stop the
/// node.
pub fn prepare_directory(directory: &Path, bytes: u64) -> Result<(), BackupError> {
    fs::create_dir_all(directory).map_err(io_at("creating", directory))?;
    check_room(directory, bytes.saturating_mul(2))
}

/// A file without a name, which is gone when it is closed. `bytes`: how large it may become.
pub fn unnamed_file(directory: &Path, bytes: u64) -> Result<File, BackupError> {
    prepare_directory(directory, bytes)?;
    let path = directory.join(format!("{:016x}", rand::random::<u64>()));
    let file = File::create_new(&path).map_err(io_at("creating", &path))?;
    fs::remove_file(&path).map_err(io_at("removing", &path))?;
    Ok(file)
}
