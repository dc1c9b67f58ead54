//! Lists and removes the files at and below a path. All functions here block the calling thread.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

use super::error::{GuardError, failed};
use litefs_py_base::parallel::in_parallel;

/// How many threads change files on the mount at once. A change there waits for a quorum, and changes that wait at the
/// same time share one commit.
pub const MOUNT_THREADS: usize = 32;

/// The mount stores a change of a large file in pieces of this size.
pub const BLOCK_BYTES: usize = 64 << 10;

/// Unlike [`Path::join`], it adds no slash for an empty path, so `top` may be a file.
pub fn join(top: &Path, within: &Path) -> PathBuf {
    top.iter().chain(within).collect()
}

/// Lists all that is at and below `top`. The paths are relative to `top`, which comes first, and a directory comes
/// before its content. It follows no link below `top`, and skips what is removed meanwhile.
pub fn walk(top: &Path) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut found = vec![(PathBuf::new(), top.metadata()?)];
    let mut next = 0;
    while let Some((within, metadata)) = found.get(next) {
        next += 1;
        if !metadata.is_dir() {
            continue;
        }
        let within = within.clone();
        for entry in unless_removed(fs::read_dir(top.join(&within)))?.into_iter().flatten() {
            let entry = entry?;
            found.extend(
                unless_removed(entry.metadata())?.map(|it| (within.join(entry.file_name()), it)),
            );
        }
    }
    Ok(found)
}

/// Turns the error for a missing path into `None`.
pub fn unless_removed<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    match outcome {
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) =>
        {
            Ok(None)
        }
        outcome => outcome.map(Some),
    }
}

/// The number and the size of the files at and below a path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TreeSize {
    /// The number of all names but those of directories.
    pub files: u64,
    pub bytes: u64,
}

impl TreeSize {
    /// Adds up the result of [`walk`].
    pub fn from_entries(entries: &[(PathBuf, Metadata)]) -> Self {
        let files = entries.iter().filter(|(_, found)| !found.is_dir());
        Self {
            files: files.clone().count() as u64,
            bytes: files.map(|(_, found)| found.len()).sum(),
        }
    }

    /// Measures a path. What cannot be read counts as nothing.
    pub fn at(path: &Path) -> Self {
        Self::from_entries(&walk(path).unwrap_or_default())
    }
}

/// Removes a file, or a directory with all that is in it, if it exists.
pub fn remove_all(top: &Path) -> io::Result<()> {
    let Some(found) = unless_removed(top.symlink_metadata())? else { return Ok(()) };
    if !found.is_dir() {
        return fs::remove_file(top);
    }
    let mut files = walk(top)?;
    files.retain(|(_, found)| !found.is_dir());
    // The files of a database disappear together with it.
    in_parallel(MOUNT_THREADS, &files, |(within, _)| {
        unless_removed(fs::remove_file(top.join(within)))
    })?;
    fs::remove_dir_all(top)
}

/// Removes a directory with all that is in it, if it exists. Unlike [`remove_all`], it uses no threads, and fails for a
/// file.
pub fn remove_directory(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Like [`remove_directory`], with an error that names the path.
pub fn remove_tree(path: &Path) -> Result<(), GuardError> {
    remove_directory(path).map_err(failed("remove", path))
}
