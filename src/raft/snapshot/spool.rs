//! A temporary directory for files that another node sends.

use std::io;
use std::path::{Path, PathBuf};

use litefs_py_store::off_worker;

/// The directory is removed when this is dropped.
pub struct Spool(PathBuf);

/// The names of the directories begin with this.
const PREFIX: &str = "incoming-";

impl Spool {
    pub fn new(directory: &Path, number: u64) -> io::Result<Self> {
        let path = directory.join(format!("{PREFIX}{number}"));
        off_worker(|| std::fs::create_dir(&path))?;
        Ok(Self(path))
    }

    pub fn path(&self, item: u64) -> PathBuf {
        self.0.join(item.to_string())
    }

    /// Removes the directories that an earlier process left.
    pub fn clean(directory: &Path) -> io::Result<()> {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(PREFIX) {
                std::fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }
}

impl Drop for Spool {
    fn drop(&mut self) {
        let _ = off_worker(|| std::fs::remove_dir_all(&self.0));
    }
}
