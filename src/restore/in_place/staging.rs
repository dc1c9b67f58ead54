//! A hidden directory on the mount, which has the restored files until all of them are complete.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::mount::Mount;
use crate::error::{Result, cannot};
use crate::workspace::{remove, staging_name};

/// The directory is made when it is first needed, and removed when this is dropped.
pub struct Staging {
    parent: PathBuf,
    directory: PathBuf,
    /// The time that the parent had before the directory was made.
    parent_time: Option<SystemTime>,
}

impl Staging {
    /// Removes what an interrupted restore of this path has left.
    pub fn new(mount: &Mount, root: &Path, is_directory: bool) -> Result<Self> {
        let name = staging_name(&root);
        for left in root.ancestors().map(|directory| directory.join(&name)) {
            if mount.found(&left).is_some() {
                remove(&mount.place(&left)).map_err(cannot("remove", &left))?;
            }
        }
        let parent =
            mount.nearest_directory(root.parent().filter(|_| !is_directory).unwrap_or(root));
        Ok(Self { directory: parent.join(name), parent, parent_time: None })
    }

    /// The name is random, so that a restore on another node never takes this file for one of its own.
    pub fn new_name(&mut self) -> Result<PathBuf> {
        if self.parent_time.is_none() {
            let time = fs::metadata(&self.parent).and_then(|found| found.modified());
            self.parent_time = Some(time.map_err(cannot("read", &self.parent))?);
            DirBuilder::new()
                .mode(0o700)
                .create(&self.directory)
                .map_err(cannot("make", &self.directory))?;
        }
        Ok(self.directory.join(format!("{:016x}", rand::random::<u64>())))
    }

    /// Removes the directory after its files have moved to their places.
    pub fn finish(mut self) -> Result<()> {
        self.parent_time
            .take()
            .map_or(Ok(()), |_| remove(&self.directory))
            .map_err(cannot("remove", &self.directory))
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Some(time) = self.parent_time {
            // Best effort: the failure is reported, and the next attempt removes the directory.
            let _ =
                remove(&self.directory).and_then(|()| File::open(&self.parent)?.set_modified(time));
        }
    }
}
