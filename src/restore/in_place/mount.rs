//! What a restore in place needs of the node on this machine: a description of its replicated mount, and a way to back up
//! the data that are about to be replaced. The caller provides both.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::contents::Contents;
use crate::error::{NodeError, Result, cannot};
use crate::outcome::UndoPoint;
use crate::sqlite_files::database_name;
use litefs_py_base::Position;
use litefs_py_config::Config;
use litefs_py_files::Permissions;

/// Backs up what a restore is about to replace.
pub trait Undo {
    /// Waits until one target of the backup has all that is committed.
    fn back_up(&self) -> Result<(), NodeError>;

    /// Backs up the present content of a path, and returns the point that restores it.
    fn back_up_moment(&self, root: &Path) -> Result<UndoPoint, NodeError>;
}

/// The mount of this machine's node, with the databases that it had when the caller asked. The paths that its methods
/// take are relative to the mount.
pub struct Mount {
    pub config: Config,
    /// The mount point.
    pub path: PathBuf,
    /// The positions of the databases, by their paths on the mount.
    pub databases: BTreeMap<PathBuf, Position>,
}

impl Mount {
    pub fn absolute_path(&self, path: &Path) -> PathBuf {
        self.path.join(path)
    }

    /// The metadata of what is at a path now. Returns `None` if nothing is, or if the way there leads through a
    /// symbolic link.
    pub fn metadata(&self, path: &Path) -> Option<Metadata> {
        let is_directory = |directory: &Path| {
            self.absolute_path(directory).symlink_metadata().is_ok_and(|found| found.is_dir())
        };
        let found = self.absolute_path(path).symlink_metadata().ok()?;
        path.ancestors().skip(1).all(is_directory).then_some(found)
    }

    /// Whether the path is a database that `backup.exclude` leaves out, now or at the restored time. It must not be
    /// removed, because it could not be brought back.
    pub fn is_excluded(&self, contents: &Contents, path: &Path) -> bool {
        let is_excluded = |name| self.config.backup.excludes(&name) || contents.was_excluded(path);
        self.databases.contains_key(path) && database_name(path).is_some_and(is_excluded)
    }

    /// The permissions from the settings, for a database whose own ones the backup lacks.
    pub fn default_permissions(&self) -> Result<Permissions> {
        let top = fs::metadata(&self.path).map_err(cannot("read", &self.path))?;
        let mode = u32::from(self.config.mount.mode.0);
        Ok(Permissions { mode, uid: top.uid(), gid: top.gid() })
    }

    /// The same for a directory, which everybody who may read it may also search.
    pub fn default_directory_permissions(&self) -> Result<Permissions> {
        let of_file = self.default_permissions()?;
        Ok(Permissions { mode: of_file.mode | ((of_file.mode & 0o444) >> 2), ..of_file })
    }

    /// Whether a restore leaves this database alone, because it has no backup and was not asked for by its name.
    pub fn is_protected_by_exclude(&self, contents: &Contents, path: &Path) -> bool {
        self.is_excluded(contents, path) && path != contents.root
    }

    /// The absolute path of the deepest directory that exists at or above a path.
    pub fn nearest_directory(&self, path: &Path) -> PathBuf {
        let directory =
            path.ancestors().find(|path| self.metadata(path).is_some_and(|found| found.is_dir()));
        self.absolute_path(directory.unwrap_or(Path::new("")))
    }
}
