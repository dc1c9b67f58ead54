//! Finds the files and databases on the mount that were created after the restored state.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::mount::Mount;
use crate::contents::{Contents, Item, JOURNALS};
use crate::error::{Damage, Result, cannot};
use crate::workspace::remove;
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;

/// Names in the top directory that belong to the mount itself.
const OWN_NAMES: [&str; 3] = [".primary", ".lag", "lost+found"];

/// What becomes of the files that were created after the restored time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Later {
    Keep,
    Remove,
}

/// The files and databases that the mount has, and the restored state lacks.
pub struct LaterFiles<'a> {
    pub contents: &'a Contents,
    pub mount: &'a Mount,
    /// Whatever is at these paths stays.
    pub skipped: &'a Damage,
}

impl LaterFiles<'_> {
    /// Lists those in this directory and below it, and keeps or removes them.
    pub fn visit(&self, directory: &Path, later: Later) -> Result<Vec<PathBuf>> {
        let failed = |error: io::Error| cannot("read", &self.mount.place(directory))(error);
        let listed: io::Result<Vec<_>> =
            fs::read_dir(self.mount.place(directory)).map_err(failed)?.collect();
        let mut paths = Vec::new();
        for found in listed.map_err(failed)? {
            let path = directory.join(found.file_name());
            let kind = found.file_type().map_err(failed)?;
            if self.skipped.contains_key(&path)
                || self.is_companion(&path)
                || OWN_NAMES.iter().any(|name| path == Path::new(name))
                // A running application needs its definition, whenever that was made.
                || path.starts_with(DEFINITIONS_DIRECTORY)
            {
                continue;
            }
            if kind.is_dir() {
                paths.extend(self.visit(&path, later)?);
            }
            // The backup has no sockets and pipes, and may have no ordinary files at all.
            let has_backup = if self.mount.databases.contains_key(&path) {
                !self.mount.is_excluded(self.contents, &path)
            } else {
                self.contents.tree.is_some()
                    && (kind.is_dir() || kind.is_file() || kind.is_symlink())
            };
            // An empty file whose name `backup.exclude` covers is not among the items.
            let may_have_been = self.contents.was_excluded(&path)
                && found.metadata().is_ok_and(|file| file.is_file() && file.len() == 0);
            if !has_backup || may_have_been || self.contents.items.contains_key(&path) {
                continue;
            }
            if !kind.is_dir() {
                paths.push(path);
            }
            if later == Later::Remove {
                let place = found.path();
                match if kind.is_dir() { fs::remove_dir(&place) } else { remove(&place) } {
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => removed.map_err(cannot("remove", &place))?,
                }
            }
        }
        Ok(paths)
    }

    /// Whether this is one of the files that the mount shows beside a database.
    fn is_companion(&self, path: &Path) -> bool {
        let is_database = |path: &Path| {
            self.mount.databases.contains_key(path)
                || self.skipped.contains_key(path)
                || matches!(self.contents.items.get(path), Some(Item::Database(..)))
        };
        let base = |suffix| path.to_str()?.strip_suffix(suffix).map(Path::new);
        JOURNALS.into_iter().chain(["-shm", "-pos"]).filter_map(base).any(is_database)
    }
}
