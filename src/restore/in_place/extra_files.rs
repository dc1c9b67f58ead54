//! Finds or removes the *extra files* of a restore in place: the files and databases that the live mount has below the
//! restored path, and that the state in the backup, its [`Contents`], lacks.
//!
//! A path is extra only if the backup would have it, had it existed. So a database that the setting `backup.exclude`
//! covers, now or at the restored time, is never extra.

use std::fs::{self, DirEntry, FileType};
use std::io;
use std::path::{Path, PathBuf};

use super::mount::Mount;
use crate::contents::{Contents, Item};
use crate::error::{Damage, Result, cannot};
use crate::sqlite_files::JOURNAL_SUFFIXES;
use crate::workspace::remove;
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;

/// Names in the top directory that belong to the mount itself, and not to the user.
const MOUNT_OWN_NAMES: [&str; 3] = [".primary", ".lag", "lost+found"];

/// What [`ExtraFiles::visit`] does with the files that it finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ExtraFileAction {
    Keep,
    Remove,
}

/// Finds the files and databases that the mount has and the restored state lacks, because they were created later.
pub struct ExtraFiles<'a> {
    pub contents: &'a Contents,
    pub mount: &'a Mount,
    /// The paths whose backup is damaged. Whatever the mount has there stays.
    pub skipped: &'a Damage,
}

impl ExtraFiles<'_> {
    /// Returns their paths.
    pub fn list(&self) -> Result<Vec<PathBuf>> {
        self.visit(&self.contents.root, ExtraFileAction::Keep)
    }

    /// Removes them, and returns their paths.
    pub fn remove(&self) -> Result<Vec<PathBuf>> {
        self.visit(&self.contents.root, ExtraFileAction::Remove)
    }

    /// Returns the extra files and databases in this directory and below it. If it removes them, it also removes the
    /// extra directories that become empty.
    fn visit(&self, directory: &Path, action: ExtraFileAction) -> Result<Vec<PathBuf>> {
        let failed = |error: io::Error| cannot("read", &self.mount.absolute_path(directory))(error);
        let listed: io::Result<Vec<_>> =
            fs::read_dir(self.mount.absolute_path(directory)).map_err(failed)?.collect();
        let mut paths = Vec::new();
        for child in listed.map_err(failed)? {
            let path = directory.join(child.file_name());
            let kind = child.file_type().map_err(failed)?;
            if self.is_exempt(&path) {
                continue;
            }
            // The content of a directory goes first, so that the directory is empty when its own turn comes.
            if kind.is_dir() {
                paths.extend(self.visit(&path, action)?);
            }
            if !self.is_extra(&path, kind, &child) {
                continue;
            }
            if !kind.is_dir() {
                paths.push(path);
            }
            if action == ExtraFileAction::Remove {
                let live_path = child.path();
                let removed =
                    if kind.is_dir() { fs::remove_dir(&live_path) } else { remove(&live_path) };
                match removed {
                    // The directory still has something that is not extra, so it stays.
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => removed.map_err(cannot("remove", &live_path))?,
                }
            }
        }
        Ok(paths)
    }

    /// Whether this path stays in any case, with everything below it.
    fn is_exempt(&self, path: &Path) -> bool {
        // The cluster's applications need their definitions to run, even those that were added after the restored time.
        let is_definition = path.starts_with(DEFINITIONS_DIRECTORY);
        is_definition
            || self.skipped.contains_key(path)
            || self.is_companion(path)
            || MOUNT_OWN_NAMES.iter().any(|name| path == Path::new(name))
    }

    /// Whether the backup proves that `child`, which is at `path` on the mount, did not exist in the restored state. It
    /// proves that only for things that it would contain if they had existed.
    fn is_extra(&self, path: &Path, kind: FileType, child: &DirEntry) -> bool {
        let would_be_in_backup = if self.mount.databases.contains_key(path) {
            !self.mount.is_excluded(self.contents, path)
        } else {
            // The backup keeps ordinary files in one database, the tree, and has none without it. It never has sockets and pipes.
            self.contents.tree.is_some() && (kind.is_dir() || kind.is_file() || kind.is_symlink())
        };
        // The tree has an empty placeholder file at the path of each database, even of an excluded one. `contents`
        // therefore leaves out every empty file at an excluded path. So if the mount has such a file, its absence from
        // `contents` does not prove that it is new.
        let may_have_existed = self.contents.was_excluded(path)
            && child.metadata().is_ok_and(|file| file.is_file() && file.len() == 0);
        would_be_in_backup && !may_have_existed && !self.contents.items.contains_key(path)
    }

    /// Whether this is one of the files that the mount shows beside a database: its WAL, its rollback journal, its
    /// wal-index, or the file `-pos` with its position.
    fn is_companion(&self, path: &Path) -> bool {
        let is_database = |path: &Path| {
            self.mount.databases.contains_key(path)
                || self.skipped.contains_key(path)
                || matches!(self.contents.items.get(path), Some(Item::Database(..)))
        };
        let without_suffix = |suffix| path.to_str()?.strip_suffix(suffix).map(Path::new);
        JOURNAL_SUFFIXES
            .into_iter()
            .chain(["-shm", "-pos"])
            .filter_map(without_suffix)
            .any(is_database)
    }
}
