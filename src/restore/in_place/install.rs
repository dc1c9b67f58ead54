//! Makes the visible changes of a restore in place, which replaces a path on the live replicated mount by its state in
//! the backup.
//!
//! The path that is restored is the *root*, and [`Contents`] has an [`Item`] for each database, file and directory that it
//! had. The caller has downloaded the databases, and written the ordinary files under temporary names into a hidden
//! [`Staging`] directory on the mount. [`Installer::run`] then does this:
//!
//! 1. It creates the missing directories, and renames the files into place.
//! 2. It replaces each database in one transaction. That comes second, so that a row never refers to a missing file.
//! 3. It removes the *extra files*, which the restored state lacks, if the user wants that.
//! 4. It sets the owners, modes, times and extended attributes.
//!
//! The caller has also made an [`UndoBackup`] of the present data, so that another restore can undo this one. Programs
//! may have written to a database since, so step 2 brings that backup up to date under the database's write lock
//! ([`UndoBackup::back_up_database`]).

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::{Access, access};

use super::changes::{ChangeSet, Options};
use super::extra_files::ExtraFiles;
use super::mount::Mount;
use super::staging::{StagedFile, Staging};
use super::undo_backup::{Coverage, UndoBackup};
use crate::contents::{Contents, Item};
use crate::error::{Damage, RestoreError, Result, cannot};
use crate::outcome::Outcome;
use crate::progress::{Progress, RestoreObserver};
use crate::sqlite_files::JOURNAL_SUFFIXES;
use crate::workspace::remove;
use litefs_py_files::{
    Permissions, remove_other_xattrs, set_attributes, set_permissions, set_xattrs,
};
use litefs_py_store::{beside, replace};

/// How long a restore waits for programs to release a database's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Puts the downloaded databases and the staged files into their places on the mount.
pub struct Installer<'a> {
    /// The state to restore.
    pub contents: &'a Contents,
    /// The live mount. Its `databases` are those that existed when the caller asked the node.
    pub mount: &'a Mount,
    pub undo_backup: &'a UndoBackup<'a>,
    pub options: Options,
    pub observer: &'static dyn RestoreObserver,
    /// What has to be written: the files, and each database with the path of its downloaded copy.
    pub changes: &'a ChangeSet<'a>,
    /// The paths whose backup is damaged, each with the reason. Whatever the mount has there stays.
    pub skipped: &'a Damage,
}

impl Installer<'_> {
    /// Looks for what would stop [`Self::run`] halfway: a directory that this user may not change, or a database that a
    /// program keeps locked. This changes nothing.
    pub fn check_for_obstacles(&self) -> Result<()> {
        let databases = self.changes.databases.iter().map(|(path, copy)| (*path, copy));
        let (existing, new): (Vec<_>, Vec<_>) =
            databases.partition(|(path, _)| self.mount.databases.contains_key(*path));
        let created_paths = self.changes.file_paths().chain(new.iter().map(|(path, _)| *path));
        for parent in created_paths.filter_map(Path::parent).collect::<BTreeSet<_>>() {
            let directory = self.mount.nearest_directory(parent);
            access(&directory, Access::WRITE_OK).map_err(cannot("write in", &directory))?;
        }
        for (path, copy) in existing {
            wait_for_write_lock(&self.mount.absolute_path(path), copy)?;
        }
        Ok(())
    }

    /// Makes all changes, and records them in `outcome`.
    pub fn run(
        &self,
        staging: Staging,
        files: &[StagedFile<'_>],
        outcome: &mut Outcome,
    ) -> Result<()> {
        self.make_directories()?;
        for file in files {
            self.rename_into_place(file)
                .map_err(cannot("write", &self.mount.absolute_path(file.path)))?;
        }
        staging.finish()?;
        // The step stays on the user's display until the attributes are set too.
        let progress =
            Progress::new(self.observer, "writing databases", self.changes.database_bytes);
        self.write_databases(&progress, outcome)?;
        outcome.written = files.len() + self.changes.databases.len();
        if self.contents.is_directory() {
            let Self { contents, mount, skipped, .. } = *self;
            let extra_files = ExtraFiles { contents, mount, skipped };
            let paths = if self.options.removes_extra_files {
                extra_files.remove()?
            } else {
                extra_files.list()?
            };
            outcome.extra_files = paths.len();
        }
        self.set_all_attributes()
    }

    /// Writes the changed databases. It records in `outcome` the *position* (transaction id and checksum) that each
    /// restored database had before, if the undo backup has that state.
    fn write_databases(&self, progress: &Progress, outcome: &mut Outcome) -> Result<()> {
        // Decide whether each database's present state goes into the undo backup before it is replaced:
        // - If the root is one existing database, it does. That backup under the write lock is the only one.
        // - Any other root has been backed up as a whole, and `outcome.undo` is the result. It is `None` if the root is
        //   new or that backup has failed, and then there is no undo backup to bring up to date.
        let keeps_undo = self.undo_backup.is_one_database() || outcome.undo.is_some();
        for (path, item) in self.contents.items.iter().filter(|(path, _)| self.is_restored(path)) {
            let undo_position = if let Some(copy) = self.changes.databases.get(path.as_path()) {
                progress.show();
                let replaced_position = self.write_database(path, copy, keeps_undo)?;
                progress.add(item.bytes());
                replaced_position
            } else if keeps_undo && matches!(item, Item::Database(..)) {
                // The database already is in the restored state.
                position_of(&self.mount.absolute_path(path))
            } else {
                None
            };
            if let Some(position) = undo_position {
                outcome.undo_positions.insert(path.clone(), position);
            }
        }
        Ok(())
    }

    /// Whether a path is restored: its backup is not damaged, and it is no database that `backup.exclude` protects.
    fn is_restored(&self, path: &Path) -> bool {
        !self.skipped.contains_key(path) && !self.mount.is_protected_by_exclude(self.contents, path)
    }

    /// Creates the missing directories above and below the root, replacing any file that has the name of one.
    fn make_directories(&self) -> Result<()> {
        // Each directory comes after its parent, and with its entry in the backup if it has one.
        let mut ancestors: Vec<&Path> = self.contents.root.ancestors().skip(1).collect();
        ancestors.reverse();
        let above_root = ancestors.into_iter().map(|path| (path, self.contents.parents.get(path)));
        let directories = self.contents.items.iter().filter(|(_, item)| item.is_directory());
        let from_root_down = directories.map(|(path, item)| (path.as_path(), item.entry()));
        for (path, entry) in above_root.chain(from_root_down) {
            if self.mount.metadata(path).is_some_and(|live| live.is_dir()) {
                continue;
            }
            let permissions = match entry {
                Some(entry) => entry.permissions,
                None => self.mount.default_directory_permissions()?,
            };
            let live_path = self.mount.absolute_path(path);
            remove(&live_path)
                .and_then(|()| fs::create_dir(&live_path))
                .and_then(|()| set_permissions(permissions, &live_path))
                .map_err(cannot("make", &live_path))?;
        }
        Ok(())
    }

    /// Renames a staged file to its final path, after removing a database or a directory that is there.
    fn rename_into_place(&self, file: &StagedFile<'_>) -> io::Result<()> {
        let live_path = self.mount.absolute_path(file.path);
        if self.mount.databases.contains_key(file.path)
            || self.mount.metadata(file.path).is_some_and(|live| live.is_dir())
        {
            remove(&live_path)?;
        }
        if file.is_sqlite_file {
            self.remove_newer_journals(file.path)?;
        }
        fs::rename(&file.staged, &live_path)
    }

    /// Removes the `-wal` and `-journal` files beside `path`, unless the restored state has them too. SQLite would apply
    /// such a newer journal to the restored database, and corrupt it.
    fn remove_newer_journals(&self, path: &Path) -> io::Result<()> {
        for journal in JOURNAL_SUFFIXES.map(|suffix| beside(path, suffix)) {
            if !self.contents.items.contains_key(&journal)
                && self.mount.metadata(&journal).is_some_and(|live| live.is_file())
            {
                remove(&self.mount.absolute_path(&journal))?;
            }
        }
        Ok(())
    }

    /// Replaces or creates a database from its downloaded copy. With `keeps_undo`, its present state is backed up first.
    /// Returns the position that was replaced, if the undo backup has that state.
    fn write_database(&self, path: &Path, copy: &Path, keeps_undo: bool) -> Result<Option<String>> {
        let live_path = self.mount.absolute_path(path);
        if !self.mount.databases.contains_key(path) {
            let permissions = match self.contents.items.get(path).and_then(Item::entry) {
                Some(entry) => entry.permissions,
                None => self.mount.default_permissions()?,
            };
            self.create_empty_database(path, permissions).map_err(cannot("make", &live_path))?;
        }
        // `replace` runs this under the write lock, so no transaction comes between the backup and the restore.
        let before_writing = || match position_of(&live_path) {
            // A program has created a database at the new path meanwhile.
            Some(_) if self.options.is_to_new_path => Err(RestoreError::Taken(live_path.clone())),
            Some(position) if keeps_undo => {
                match self.undo_backup.back_up_database(path, &position)? {
                    Coverage::Covered => Ok(Some(position)),
                    // The backup has failed, and the restore goes on without it.
                    Coverage::Waived => Ok(None),
                }
            }
            _ => Ok(None),
        };
        // The outer result is that of the replacement, and the inner one is that of `before_writing`.
        replace(copy, &live_path, LOCK_TIMEOUT, before_writing)?
    }

    /// Creates the empty file into which a database is restored. It gets its permissions before its content, so that the
    /// content is never readable by others.
    fn create_empty_database(&self, path: &Path, permissions: Permissions) -> io::Result<()> {
        let live_path = self.mount.absolute_path(path);
        // A restore to a new path must not remove anything.
        if !self.options.is_to_new_path {
            self.remove_newer_journals(path)?;
            remove(&live_path)?;
        }
        File::options().append(true).create(true).open(&live_path)?;
        // A mount that has only databases, and no ordinary files, stores no permissions.
        if self.mount.config.has_files() {
            set_permissions(permissions, &live_path)?;
        }
        Ok(())
    }

    /// Restores the owners, modes, times and extended attributes. Directories come after their content, because
    /// changing the content updates their times.
    fn set_all_attributes(&self) -> Result<()> {
        // A mount that has only databases stores no attributes.
        if !self.mount.config.has_files() {
            return Ok(());
        }
        // An absorbed path is a `-wal` or `-journal` file of the backup whose content has gone into its database.
        let has_file =
            |path: &Path| !self.changes.absorbed.contains(path) && self.is_restored(path);
        for (path, item) in self.contents.items.iter().rev().filter(|(path, _)| has_file(path)) {
            let live_path = self.mount.absolute_path(path);
            if let Some(entry) = item.entry() {
                // The tree is the backup's database of all directories and files, and has their extended attributes.
                let tree = self.contents.tree_copy()?;
                remove_other_xattrs(tree, entry, &live_path)
                    .and_then(|()| set_xattrs(tree, entry, &live_path))
                    .map_err(cannot("set the extended attributes of", &live_path))?;
            }
            let result = match item {
                Item::Entry(entry) => set_attributes(entry, &live_path),
                Item::Database(_name, _plan, Some(placeholder)) => {
                    // The tree has a placeholder file for each database, with its owner and mode.
                    set_permissions(placeholder.permissions, &live_path)
                }
                _ => Ok(()),
            };
            match result {
                // Only the owner may set attributes. The content is correct anyway, so this is not a failure.
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && !rustix::process::geteuid().is_root() => {}
                result => result.map_err(cannot("set the attributes of", &live_path))?,
            }
        }
        Ok(())
    }
}

/// Waits until the write lock of the database at `live_path` can be had, and releases it again.
fn wait_for_write_lock(live_path: &Path, copy: &Path) -> Result<()> {
    // `replace` calls the callback once it has the lock, and writes nothing from `copy` if the callback fails.
    let abort = || Err::<(), ()>(());
    let _aborted = replace(copy, live_path, LOCK_TIMEOUT, abort)?;
    Ok(())
}

/// The position of a database, from the `-pos` file that the mount shows beside it. Returns `None` if the database does
/// not exist, or has no transaction yet.
fn position_of(file: &Path) -> Option<String> {
    let text = fs::read_to_string(beside(file, "-pos")).ok()?;
    // The text begins with the transaction id, as 16 hexadecimal digits.
    let is_empty = text.starts_with("0000000000000000");
    if is_empty { None } else { Some(text.trim().to_owned()) }
}
