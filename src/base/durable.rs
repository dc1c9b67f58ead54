//! Durable changes to files and directories, which survive a power loss once the call has returned.
//!
//! A file is replaced by writing a temporary one, syncing it, renaming it and syncing the directory. All calls block.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};
use rustix::io::Errno;

/// Converts the error of a sync, for `map_err`. EIO keeps its message but loses its number, because callers take that
/// number as a sign of a damaged file. From a sync it only means that recent writes have failed (fsync(2), "ERRORS").
pub fn sync_error(error: io::Error) -> io::Error {
    if Errno::from_io_error(&error) == Some(Errno::IO) { io::Error::other(error) } else { error }
}

/// Replaces a file atomically. After a crash it has either all of the old or all of the new bytes.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with(path, |file| file.write_all(bytes))
}

/// Like [`write`], for content that `produce` writes in pieces.
pub fn write_with(
    path: &Path,
    produce: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let beside = path.with_file_name(name);
    let mut file = File::create(&beside)?;
    produce(&mut file)?;
    file.sync_all().map_err(sync_error)?;
    fs::rename(&beside, path)?;
    sync_parent(path)
}

/// Like [`write`], for the file `name` in `directory`. The temporary file has the permissions `mode` from the beginning,
/// so that a private key is never readable by others.
pub fn write_with_mode(directory: &Path, name: &str, mode: u32, bytes: &[u8]) -> io::Result<()> {
    let temporary = directory.join(format!(".{name}.tmp"));
    // A file that a crash left may have other permissions, so it is created again.
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all().map_err(sync_error)?;
    fs::rename(&temporary, directory.join(name))?;
    sync_directory(directory)
}

/// Syncs a file and moves it, durably. Copies the file if `to` is on another file system.
pub fn move_file(from: &Path, to: &Path) -> io::Result<()> {
    File::open(from)?.sync_all().map_err(sync_error)?;
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            let mut file = File::open(from)?;
            write_with(to, |copy| io::copy(&mut file, copy).map(|_| ()))?;
            fs::remove_file(from)
        }
        Err(error) => Err(error),
        // A power loss may undo the whole move until both directories are synced.
        Ok(()) => sync_parent(to).and_then(|()| sync_parent(from)),
    }
}

/// Makes a directory and its parents, if they do not exist. Also syncs a directory that exists, because the process
/// that made it may have crashed before the sync.
pub fn make_directory(path: &Path) -> io::Result<()> {
    make_directory_with_mode(path, 0o777)
}

/// Like [`make_directory`]. Each directory that is made gets the permissions `mode`, less the umask.
pub fn make_directory_with_mode(path: &Path, mode: u32) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let exists = path.is_dir();
    if !exists {
        if let Some(parent) = parent {
            make_directory_with_mode(parent, mode)?;
        }
        match DirBuilder::new().mode(mode).create(path) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    match sync_parent(path) {
        // The user may not be allowed to open the parent of a directory that exists.
        Err(error) if exists && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// Tells btrfs to overwrite new files in this directory in place (`chattr +C`).
///
/// Otherwise btrfs writes every change to a new place. On a full disk that fails even where space was reserved, and a
/// process that writes to a memory mapping gets a SIGBUS. btrfs then has no checksums of these files, but the daemon
/// does. Other file systems overwrite in place anyway, or ignore this.
pub fn disable_copy_on_write(directory: &Path) {
    let Ok(directory) = File::open(directory) else { return };
    if let Ok(flags) = ioctl_getflags(&directory)
        && !flags.contains(IFlags::NOCOW)
    {
        let _ = ioctl_setflags(&directory, flags | IFlags::NOCOW);
    }
}

/// Makes the directory's entries durable.
pub fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all().map_err(sync_error)
}

/// Makes the entry of `path` in its directory durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    sync_directory(parent.unwrap_or(Path::new(".")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        write(&path, b"old").unwrap();
        let failed = write_with(&path, |file| {
            file.write_all(b"ne")?;
            Err(io::Error::other("disk full"))
        });
        assert!(failed.is_err());
        assert_eq!(fs::read(&path).unwrap(), b"old");
        write(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }
}
