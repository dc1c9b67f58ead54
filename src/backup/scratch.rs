//! Room on the local disk, for files on their way to or from a target.

use std::fs::{self, File};
use std::path::Path;

use super::error::{BackupError, io_at};

/// Fails unless the disk of this folder or file has so many bytes free.
pub fn check_room(path: &Path, needed: u64) -> Result<(), BackupError> {
    let disk = rustix::fs::statvfs(path).map_err(|error| io_at("reading", path)(error.into()))?;
    let free = disk.f_bavail.saturating_mul(disk.f_frsize);
    if free < needed {
        return Err(BackupError::NoRoom { path: path.to_owned(), needed, free });
    }
    Ok(())
}

/// Makes a folder that can take so many bytes. They may use half of what is free: a full disk would stop the node.
pub fn prepare_folder(folder: &Path, bytes: u64) -> Result<(), BackupError> {
    fs::create_dir_all(folder).map_err(io_at("making", folder))?;
    check_room(folder, bytes.saturating_mul(2))
}

/// A file without a name, which is gone when it is closed. `bytes`: how large it may become.
pub fn unnamed_file(folder: &Path, bytes: u64) -> Result<File, BackupError> {
    prepare_folder(folder, bytes)?;
    let path = folder.join(format!("{:016x}", rand::random::<u64>()));
    let file = File::create_new(&path).map_err(io_at("making", &path))?;
    fs::remove_file(&path).map_err(io_at("removing", &path))?;
    Ok(file)
}
