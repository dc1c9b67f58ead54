//! The hidden directory on the mount in which a restore in place *stages* ordinary files: it writes all of them there
//! under temporary names before it renames the first into place.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::mount::Mount;
use crate::error::{Result, cannot};
use crate::workspace::{remove, staging_name};

/// A file that is complete under a temporary name.
pub struct StagedFile<'a> {
    /// Its final path, relative to the mount.
    pub path: &'a Path,
    /// Its absolute path in the staging directory.
    pub staged: PathBuf,
    /// Whether it begins with SQLite's magic string. Such a file is an ordinary one until SQLite first uses it.
    pub is_sqlite_file: bool,
}

/// A hidden directory on the mount, which has the restored files until all of them are complete. It is made when it is
/// first needed, and removed when this is dropped.
pub struct Staging {
    parent: PathBuf,
    directory: PathBuf,
    /// The modification time that `parent` had before `directory` was made. A failed restore puts it back. It is `None`
    /// while there is no directory to remove.
    parent_time: Option<SystemTime>,
}

impl Staging {
    /// Chooses the directory for a restore of `root`, and removes any that an interrupted restore of it has left.
    pub fn new(mount: &Mount, root: &Path, is_directory: bool) -> Result<Self> {
        let name = staging_name(&root);
        for leftover in root.ancestors().map(|directory| directory.join(&name)) {
            if mount.metadata(&leftover).is_some() {
                remove(&mount.absolute_path(&leftover)).map_err(cannot("remove", &leftover))?;
            }
        }
        let destination_directory = if is_directory { root } else { root.parent().unwrap_or(root) };
        let parent = mount.nearest_directory(destination_directory);
        Ok(Self { directory: parent.join(name), parent, parent_time: None })
    }

    /// Returns an unused path in the directory, and makes the directory at the first call. The name is random, so that a
    /// concurrent restore of the same root on another node, which replaces the directory, cannot supply the file.
    pub fn new_name(&mut self) -> Result<PathBuf> {
        if self.parent_time.is_none() {
            let time = fs::metadata(&self.parent).and_then(|parent| parent.modified());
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
        // Taking the time also keeps `drop` from putting it back.
        let was_made = self.parent_time.take().is_some();
        if was_made {
            remove(&self.directory).map_err(cannot("remove", &self.directory))?;
        }
        Ok(())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        if let Some(time) = self.parent_time {
            // The restore has failed, and reports its own error. If this fails too, the next attempt removes the
            // directory.
            let _ =
                remove(&self.directory).and_then(|()| File::open(&self.parent)?.set_modified(time));
        }
    }
}
