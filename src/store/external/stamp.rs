//! Tells whether another program has written to a file between two moments.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

/// The size, modification time and change time of a file. Any write changes one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stamp {
    pub bytes: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Stamp {
    /// Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The file's attributes cannot be read.
    pub fn of(path: &Path) -> io::Result<Option<Self>> {
        match fs::metadata(path) {
            Ok(found) => Ok(Some(Self {
                bytes: found.len(),
                modified: (found.mtime(), found.mtime_nsec()),
                changed: (found.ctime(), found.ctime_nsec()),
            })),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_cannot_be_examined_does_not_count_as_missing() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("wal");
        assert_eq!(Stamp::of(&path).unwrap(), None);
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert!(Stamp::of(&path).is_err());
    }
}
