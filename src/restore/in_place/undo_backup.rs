//! Makes the *undo backup*: a backup of the data that a restore in place will replace, so that another restore can undo
//! this one. The path that is restored is the *root*.
//!
//! A restore calls [`UndoBackup::back_up_root`] before its first change. Programs may go on committing after that, so
//! it also calls [`UndoBackup::back_up_database`] when it has the write lock of a database that it will replace:
//!
//! | The root is           | Before the first change | Under each database's write lock        |
//! |-----------------------|-------------------------|-----------------------------------------|
//! | one existing database | nothing                 | it is backed up                         |
//! | anything else         | all of it is backed up  | it is backed up if it has changed since |
//!
//! A failed undo backup stops the restore, with three exceptions: the user has given `--force`, the restore only adds
//! files, or a directory is half restored already.

use std::path::Path;

use super::changes::{ChangeSet, Options};
use super::extra_files::ExtraFiles;
use super::mount::{Mount, Undo};
use crate::contents::{Contents, Item};
use crate::error::{Damage, NodeError, RestoreError, Result};
use crate::outcome::UndoPoint;
use crate::progress::RestoreObserver;
use crate::sqlite_files::database_name;

/// Whether the undo backup has the present state of a database.
pub enum Coverage {
    Covered,
    /// It does not, and the restore goes on regardless.
    Waived,
}

/// The undo backup of one restore.
pub struct UndoBackup<'a> {
    /// The state to restore.
    pub contents: &'a Contents,
    pub mount: &'a Mount,
    /// The node, which makes the backups.
    pub node: &'a dyn Undo,
    pub options: Options,
    pub observer: &'static dyn RestoreObserver,
    /// The files and databases that the restore has to write.
    pub changes: &'a ChangeSet<'a>,
    /// The paths whose backup is damaged. Whatever the mount has there stays.
    pub skipped: &'a Damage,
}

impl UndoBackup<'_> {
    /// Backs up the root before the first change, and returns the restore point that has it. There is none if the root is
    /// one database or does not exist, or if the backup has failed and the restore goes on regardless.
    pub fn back_up_root(&self) -> Result<Option<UndoPoint>> {
        let root = &self.contents.root;
        if self.is_one_database() || self.mount.metadata(root).is_none() {
            return Ok(None);
        }
        match self.node.back_up_moment(root) {
            Ok(point) => Ok(Some(point)),
            Err(_) if !self.replaces_anything()? => Ok(None),
            Err(error) => self.fail_unless_forced(root, error).map(|()| None),
        }
    }

    /// Makes sure that the undo backup has the database at `path` as of `position`, its transaction id and checksum. The
    /// caller holds its write lock.
    pub fn back_up_database(&self, path: &Path, position: &str) -> Result<Coverage> {
        let is_excluded =
            database_name(path).is_some_and(|name| self.mount.config.backup.excludes(&name));
        // `mount.databases` has the positions from before `back_up_root`.
        let is_unchanged =
            self.mount.databases.get(path).is_some_and(|earlier| earlier.to_string() == position);
        let backed_up = if is_excluded {
            Err("backup.exclude leaves it out".into())
        } else if is_unchanged && !self.is_one_database() {
            Ok(())
        } else {
            // This waits for all that is committed, in any database.
            self.node.back_up()
        };
        match backed_up {
            Ok(()) => Ok(Coverage::Covered),
            // In the restore of a directory, the ordinary files are replaced by now, and stopping would leave a mixture
            // of two states. Only what was written since `back_up_root` has no backup.
            Err(error) if self.contents.is_directory() => {
                let path = path.display();
                self.observer.warn(&format!(
                    "warning: what was written to {path} during the restore has no backup: {error}"
                ));
                Ok(Coverage::Waived)
            }
            Err(error) => self.fail_unless_forced(path, error).map(|()| Coverage::Waived),
        }
    }

    /// Whether the restore replaces just one existing database.
    pub fn is_one_database(&self) -> bool {
        let root = &self.contents.root;
        matches!(self.contents.items.get(root), Some(Item::Database(..)))
            && self.mount.databases.contains_key(root)
    }

    /// Whether the restore would overwrite or remove something.
    fn replaces_anything(&self) -> Result<bool> {
        let mut written = self.changes.file_paths().chain(self.changes.databases.keys().copied());
        if written.any(|path| self.mount.metadata(path).is_some()) {
            return Ok(true);
        }
        // A file that has the name of a restored directory is replaced by that directory.
        let mut directories = self.contents.items.iter().filter(|(_, item)| item.is_directory());
        if directories.any(|(path, _)| self.mount.metadata(path).is_some_and(|live| !live.is_dir()))
        {
            return Ok(true);
        }
        let Self { contents, mount, skipped, .. } = *self;
        let removes_extra_files = self.options.removes_extra_files && contents.is_directory();
        Ok(removes_extra_files && !ExtraFiles { contents, mount, skipped }.list()?.is_empty())
    }

    /// Turns a failed backup of `path` into the restore's error, unless the user has given `--force`.
    fn fail_unless_forced(&self, path: &Path, source: NodeError) -> Result<()> {
        if self.options.force {
            return Ok(());
        }
        Err(RestoreError::NoUndo { path: self.mount.absolute_path(path), source })
    }
}
