//! The directories in which a restore keeps its downloads. Their names follow from what is restored, so that a repeated
//! command finds them, and resumes.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use super::error::{RestoreError, Result, cannot};

const STAGING_PREFIX: &str = ".litefs-restore-";

/// A file name that is the same for the same key. Another version of the program may choose another one.
pub fn name_for(key: &impl Hash) -> String {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

/// The name of a directory near the destination, from which complete files are renamed.
pub fn staging_name(key: &impl Hash) -> String {
    format!("{STAGING_PREFIX}{}", name_for(key))
}

/// Whether [`staging_name`] can have made this name.
pub fn is_staging_name(name: &OsStr) -> bool {
    let key = name.to_str().and_then(|name| name.strip_prefix(STAGING_PREFIX));
    key.is_some_and(|key| key.len() == 16 && key.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns a directory that only this user can read.
pub fn private_directory() -> Result<PathBuf> {
    let user = rustix::process::geteuid().as_raw();
    // /tmp is often in memory.
    let on_disk = Path::new("/var/tmp");
    let is_chosen = std::env::var_os("TMPDIR").is_some() || !on_disk.is_dir();
    let parent = if is_chosen { std::env::temp_dir() } else { on_disk.to_owned() };
    let directory = parent.join(format!("litefs-py-restore-{user}"));
    let made = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    made.map_err(cannot("make", &directory))?;
    if !is_own_directory(&directory) {
        return Err(cannot("use", &directory)("it belongs to somebody else; set TMPDIR"));
    }
    Ok(directory)
}

fn is_own_directory(path: &Path) -> bool {
    let user = rustix::process::geteuid().as_raw();
    path.symlink_metadata().is_ok_and(|found| found.is_dir() && found.uid() == user)
}

/// Removes whatever is at a path, if anything is.
pub fn remove(path: &Path) -> io::Result<()> {
    let is_directory = path.symlink_metadata().is_ok_and(|found| found.is_dir());
    match if is_directory { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// A directory that one restore uses at a time. It is removed when this is dropped.
pub struct Workspace {
    path: PathBuf,
    is_kept: bool,
    _lock: File,
}

impl Workspace {
    /// A workspace in the private directory.
    pub fn private(key: &impl Hash) -> Result<Self> {
        Self::open(private_directory()?.join(name_for(key)))
    }

    /// A workspace on the file system of a destination.
    pub fn beside(destination: &Path) -> Result<Self> {
        Self::open(destination.with_file_name(staging_name(&destination.file_name())))
    }

    fn open(path: PathBuf) -> Result<Self> {
        match DirBuilder::new().mode(0o700).create(&path) {
            Err(_) if is_own_directory(&path) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(cannot("use", &path)("it belongs to somebody else; remove it"));
            }
            made => made.map_err(cannot("make", &path))?,
        }
        let lock = File::open(&path).map_err(cannot("open", &path))?;
        // Some file systems have no locks.
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            return Err(RestoreError::UnderWay(path));
        }
        Ok(Self { path, is_kept: false, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Leaves the directory to the next attempt. Returns its path, unless it is empty.
    pub fn keep(mut self) -> Option<PathBuf> {
        self.is_kept = fs::read_dir(&self.path).is_ok_and(|mut names| names.next().is_some());
        self.is_kept.then(|| self.path.clone())
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if !self.is_kept {
            // Errors are ignored, because the restore is already complete or reported as failed.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}
