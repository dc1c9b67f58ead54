//! Temporary copies of databases that were downloaded from the backup.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::cli::Failure;
use crate::cli::failure::file_failure;
use crate::store::beside;

/// Returns a directory that only this user can read. Its name is fixed, so the next command finds it again.
pub fn private_folder() -> Result<PathBuf, Failure> {
    let user = rustix::process::geteuid().as_raw();
    // /tmp is often in memory.
    let on_disk = Path::new("/var/tmp");
    let is_chosen = std::env::var_os("TMPDIR").is_some() || !on_disk.is_dir();
    let parent = if is_chosen { std::env::temp_dir() } else { on_disk.to_owned() };
    let folder = parent.join(format!("litefs-py-restore-{user}"));
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
    let found = made
        .and_then(|()| folder.symlink_metadata())
        .map_err(|error| file_failure("make", &folder, &error))?;
    if !found.is_dir() || found.uid() != user {
        return Err(file_failure("use", &folder, &"it belongs to somebody else; set TMPDIR"));
    }
    Ok(folder)
}

/// A database in the private directory. It is removed when this is dropped.
pub struct Scratch(PathBuf);

impl Scratch {
    /// A name that is still free.
    pub fn new() -> Result<Self, Failure> {
        Ok(Self(private_folder()?.join(format!("copy-{:016x}", rand::random::<u64>()))))
    }

    /// `fill` writes the file under a name that depends on `key`, so that it can resume an interrupted command. Two
    /// commands with the same key take turns.
    pub fn resume<T>(
        key: u64,
        fill: impl FnOnce(&Path) -> Result<T, Failure>,
    ) -> Result<(Self, T), Failure> {
        let (scratch, path) = (Self::new()?, private_folder()?.join(format!("{key:016x}.db")));
        let failed = |error| file_failure("use", &path, &error);
        // `fill` locks the file itself, and would not wait for that.
        let lock = beside(&path, ".lock");
        let _locked = loop {
            let file = File::options().append(true).create(true).open(&lock).map_err(failed)?;
            let inode = file.lock().and_then(|()| file.metadata()).map_err(failed)?.ino();
            if lock.metadata().is_ok_and(|found| found.ino() == inode) {
                break file;
            }
        };
        let filled = fill(&path)
            .and_then(|filled| fs::rename(&path, &scratch.0).map(|()| filled).map_err(failed));
        fs::remove_file(&lock).map_err(failed)?;
        Ok((scratch, filled?))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        for suffix in ["", "-wal", "-shm", "-journal"] {
            // Errors are ignored, because the restore is already complete or reported as failed.
            let _ = fs::remove_file(beside(&self.0, suffix));
        }
    }
}
