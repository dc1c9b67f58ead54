//! Makes the visible changes of a restore in place, which replaces a path on the live replicated mount by its state in
//! the backup.
//!
//! When a [`Switch`] runs, the databases have been downloaded, and the ordinary files are *staged* in a hidden
//! directory on the mount. It renames the files into place, replaces each database in one transaction, removes what was
//! created later, and sets the attributes. Files come before databases, so that a row never names a missing file.
//!
//! The data that are replaced are backed up first, so that another restore can undo this one. A state of a database is
//! named by its *position*, its transaction id and checksum. The *tree* is the backup of the directories and ordinary
//! files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Access, access};

use super::compare::{ExtraFileAction, ExtraFiles};
use super::mount::{Mount, Undo};
use crate::contents::{Contents, Item, JOURNALS, database_name};
use crate::downloads::{Outcome, UndoPoint};
use crate::error::{Damage, NodeError, RestoreError, Result, cannot};
use crate::source::{Progress, RestoreObserver};
use crate::workspace::{remove, staging_name};
use litefs_py_files::{Entry, remove_other_xattrs, set_attributes, set_permissions, set_xattrs};
use litefs_py_store::{beside, replace};

/// How long a restore waits for programs to release a database's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// The user's choices for a restore in place.
#[derive(Clone, Copy)]
pub struct Options {
    /// Whether to continue if the present content cannot be backed up.
    pub force: bool,
    /// Whether to remove files that were created after the restored state.
    pub removes: bool,
    /// Whether the destination must not exist yet.
    pub is_new: bool,
}

/// The files and databases that a restore has to write.
#[derive(Default)]
pub struct ChangeSet<'a> {
    /// Each ordinary file or symbolic link, with the paths of its hard links, of which there is at least one.
    pub files: Vec<(&'a Entry, Vec<&'a Path>)>,
    /// Each database with its downloaded copy.
    pub databases: BTreeMap<&'a Path, PathBuf>,
    /// The journals whose content goes into one of these databases, and that are not restored as files.
    pub absorbed: BTreeSet<PathBuf>,
    pub file_bytes: u64,
    pub database_bytes: u64,
}

impl ChangeSet<'_> {
    pub fn file_paths(&self) -> impl Iterator<Item = &Path> {
        self.files.iter().flat_map(|(_, names)| names).copied()
    }
}

/// A file that is complete under a temporary name.
pub struct StagedFile<'a> {
    /// Its final path, relative to the mount.
    pub path: &'a Path,
    /// Its absolute path in the staging directory.
    pub staged: PathBuf,
    pub is_sqlite_file: bool,
}

/// The last step of a restore in place.
pub struct Switch<'a> {
    /// The state to restore.
    pub contents: &'a Contents,
    pub mount: &'a Mount,
    /// Backs up what is replaced.
    pub undo: &'a dyn Undo,
    pub options: Options,
    pub observer: &'static dyn RestoreObserver,
    pub changes: &'a ChangeSet<'a>,
    /// The paths whose backup is damaged. Whatever the mount has there stays.
    pub skipped: &'a Damage,
}

impl Switch<'_> {
    /// Backs up what will be replaced, and returns the point that restores it. Returns `None` for a new path, for a
    /// single database, and if the backup fails but nothing is replaced or the user has given `--force`.
    pub fn back_up(&self) -> Result<Option<UndoPoint>> {
        let root = &self.contents.root;
        if self.is_one_database() || self.mount.metadata(root).is_none() {
            return Ok(None);
        }
        match self.undo.back_up_moment(root) {
            Err(_) if !self.replaces_anything()? => Ok(None),
            backed_up => self.unless_forced(root, backed_up),
        }
    }

    /// Looks for what would stop the switch halfway: a directory that this user may not change, or a database that a
    /// program keeps locked.
    pub fn check(&self) -> Result<()> {
        let databases = self.changes.databases.iter().map(|(path, copy)| (*path, copy));
        let (present, new): (Vec<_>, Vec<_>) =
            databases.partition(|(path, _)| self.mount.databases.contains_key(*path));
        let paths = self.changes.file_paths().chain(new.iter().map(|(path, _)| *path));
        for parent in paths.filter_map(Path::parent).collect::<BTreeSet<_>>() {
            let directory = self.mount.nearest_directory(parent);
            access(&directory, Access::WRITE_OK).map_err(cannot("write in", &directory))?;
        }
        for (path, copy) in present {
            // This only tests the write lock. The callback's error releases it before anything is written.
            let _ =
                replace(copy, &self.mount.absolute_path(path), LOCK_TIMEOUT, || Err::<(), ()>(()))?;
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
        let backs_up = self.is_one_database() || outcome.undo.is_some();
        let progress =
            Progress::new(self.observer, "writing databases", self.changes.database_bytes);
        for (path, item) in self.contents.items.iter().filter(|(path, _)| self.is_restored(path)) {
            let undo = match (self.changes.databases.get(path.as_path()), item) {
                (Some(copy), _) => {
                    progress.show_ahead(0);
                    self.write_database(path, copy, backs_up)
                        .inspect(|_| progress.add(item.bytes()))?
                }
                (None, Item::Database(..)) if backs_up => {
                    position_of(&self.mount.absolute_path(path))
                }
                _ => None,
            };
            outcome.undo_positions.extend(undo.map(|position| (path.clone(), position)));
        }
        outcome.written = files.len() + self.changes.databases.len();
        if self.contents.is_directory() {
            let action =
                if self.options.removes { ExtraFileAction::Remove } else { ExtraFileAction::Keep };
            outcome.later = self.visit_extra_files(action)?.len();
        }
        self.set_all_attributes()
    }

    /// Whether the restore replaces just one existing database. That is backed up later, under its write lock.
    fn is_one_database(&self) -> bool {
        let root = &self.contents.root;
        matches!(self.contents.items.get(root), Some(Item::Database(..)))
            && self.mount.databases.contains_key(root)
    }

    fn is_restored(&self, path: &Path) -> bool {
        !self.skipped.contains_key(path) && !self.mount.is_left_alone(self.contents, path)
    }

    /// Whether the restore would overwrite or remove something.
    fn replaces_anything(&self) -> Result<bool> {
        let mut written = self.changes.file_paths().chain(self.changes.databases.keys().copied());
        let mut directories = self.contents.items.iter().filter(|(_, item)| item.is_directory());
        let removes = self.options.removes && self.contents.is_directory();
        Ok(written.any(|path| self.mount.metadata(path).is_some())
            || directories
                .any(|(path, _)| self.mount.metadata(path).is_some_and(|found| !found.is_dir()))
            || (removes && !self.visit_extra_files(ExtraFileAction::Keep)?.is_empty()))
    }

    /// Turns a failed backup of `path` into an error, or into `None` if the user has given `--force`.
    fn unless_forced<T>(&self, path: &Path, backed_up: Result<T, NodeError>) -> Result<Option<T>> {
        match backed_up {
            Ok(value) => Ok(Some(value)),
            Err(_) if self.options.force => Ok(None),
            Err(source) => {
                Err(RestoreError::NoUndo { path: self.mount.absolute_path(path), source })
            }
        }
    }

    /// Creates the missing directories above and below the root, replacing any file that has the name of one.
    fn make_directories(&self) -> Result<()> {
        let mut parents: Vec<&Path> = self.contents.root.ancestors().skip(1).collect();
        parents.reverse();
        let parents = parents.into_iter().map(|path| (path, self.contents.parents.get(path)));
        let directories = self.contents.items.iter().filter(|(_, item)| item.is_directory());
        for (path, entry) in
            parents.chain(directories.map(|(path, item)| (path.as_path(), item.entry())))
        {
            if !self.mount.metadata(path).is_some_and(|found| found.is_dir()) {
                let permissions = entry.map_or_else(
                    || self.mount.default_directory_permissions(),
                    |entry| Ok(entry.permissions),
                )?;
                let place = self.mount.absolute_path(path);
                let made = remove(&place).and_then(|()| fs::create_dir(&place));
                made.and_then(|()| set_permissions(permissions, &place))
                    .map_err(cannot("make", &place))?;
            }
        }
        Ok(())
    }

    /// Renames a staged file to its final path, after removing a database or a directory that is there.
    fn rename_into_place(&self, file: &StagedFile<'_>) -> io::Result<()> {
        let place = self.mount.absolute_path(file.path);
        if self.mount.databases.contains_key(file.path)
            || self.mount.metadata(file.path).is_some_and(|found| found.is_dir())
        {
            remove(&place)?;
        }
        if file.is_sqlite_file {
            self.remove_journals(file.path)?;
        }
        fs::rename(&file.staged, &place)
    }

    /// Removes the journals of a SQLite file that the restored state lacks. SQLite would apply them to the earlier
    /// database.
    fn remove_journals(&self, path: &Path) -> io::Result<()> {
        let journals = JOURNALS.map(|suffix| beside(path, suffix));
        let mut later = journals.iter().filter(|journal| {
            !self.contents.items.contains_key(*journal)
                && self.mount.metadata(journal).is_some_and(|found| found.is_file())
        });
        later.try_for_each(|journal| remove(&self.mount.absolute_path(journal)))
    }

    /// Replaces or creates a database from its downloaded copy. With `backs_up`, its present state is backed up first.
    /// Returns the position that was replaced, if the backup has that.
    fn write_database(&self, path: &Path, copy: &Path, backs_up: bool) -> Result<Option<String>> {
        let place = self.mount.absolute_path(path);
        if !self.mount.databases.contains_key(path) {
            let entry = self.contents.items.get(path).and_then(Item::entry);
            let permissions = entry
                .map_or_else(|| self.mount.default_permissions(), |entry| Ok(entry.permissions))?;
            let make = || {
                if !self.options.is_new {
                    self.remove_journals(path).and_then(|()| remove(&place))?;
                }
                // The permissions are set before the content is written, so that it is never readable by others.
                File::options().append(true).create(true).open(&place)?;
                if self.mount.config.has_files() {
                    set_permissions(permissions, &place)
                } else {
                    Ok(())
                }
            };
            make().map_err(cannot("make", &place))?;
        }
        // This runs under the write lock, so no transaction comes between the backup and the restore.
        let before = || match position_of(&place) {
            Some(_) if self.options.is_new => Err(RestoreError::Taken(place.clone())),
            Some(position) if backs_up => self.back_up_database(path, position),
            _ => Ok(None),
        };
        replace(copy, &place, LOCK_TIMEOUT, before)?
    }

    /// Makes sure that the backup has a database at this position, and returns the position if so. A database that has
    /// not changed since [`Self::back_up`] needs no further upload.
    fn back_up_database(&self, path: &Path, position: String) -> Result<Option<String>> {
        let is_as_found =
            self.mount.databases.get(path).is_some_and(|at| at.to_string() == position);
        let backed_up =
            if database_name(path).is_some_and(|name| self.mount.config.backup.excludes(&name)) {
                Err("backup.exclude leaves it out".into())
            } else if is_as_found && !self.is_one_database() {
                Ok(())
            } else {
                self.undo.back_up()
            };
        match backed_up {
            // The directory has been backed up, and its files are replaced by now. To stop would leave a mixture.
            Err(error) if self.contents.is_directory() => {
                let path = path.display();
                self.observer.warn(&format!(
                    "warning: what was written to {path} during the restore has no backup: {error}"
                ));
                Ok(None)
            }
            backed_up => self.unless_forced(path, backed_up.map(|()| position)),
        }
    }

    /// Lists or removes what was created after the restored state.
    fn visit_extra_files(&self, action: ExtraFileAction) -> Result<Vec<PathBuf>> {
        let Self { contents, mount, skipped, .. } = *self;
        ExtraFiles { contents, mount, skipped }.visit(&contents.root, action)
    }

    /// Restores the owners, modes, times and extended attributes. Directories come after their content, because
    /// changing the content updates their times.
    fn set_all_attributes(&self) -> Result<()> {
        let is_written =
            |path: &Path| !self.changes.absorbed.contains(path) && self.is_restored(path);
        for (path, item) in self.contents.items.iter().rev().filter(|(path, _)| is_written(path)) {
            let place = self.mount.absolute_path(path);
            if let Some(entry) = item.entry()
                && self.mount.config.has_files()
            {
                let tree = self.contents.tree_copy()?;
                remove_other_xattrs(tree, entry, &place)
                    .and_then(|()| set_xattrs(tree, entry, &place))
                    .map_err(cannot("set the extended attributes of", &place))?;
            }
            let set = match item {
                _ if !self.mount.config.has_files() => Ok(()),
                Item::Entry(entry) => set_attributes(entry, &place),
                Item::Database(_, _, Some(entry)) => set_permissions(entry.permissions, &place),
                _ => Ok(()),
            };
            match set {
                // Only the owner may set attributes. The content is correct anyway, so this is not a failure.
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && !rustix::process::geteuid().is_root() => {}
                set => {
                    set.map_err(cannot("set the attributes of", &place))?;
                }
            }
        }
        Ok(())
    }
}

/// The position of a database, from the `-pos` file that the mount shows beside it. Returns `None` if it is missing or
/// empty.
fn position_of(file: &Path) -> Option<String> {
    let text = fs::read_to_string(beside(file, "-pos")).ok()?;
    (!text.starts_with("0000000000000000")).then(|| text.trim().to_owned())
}

/// A hidden directory on the mount, which has the restored files until all of them are complete. It is made when it is
/// first needed, and removed when this is dropped.
pub struct Staging {
    parent: PathBuf,
    directory: PathBuf,
    /// The modification time that the parent had before, which is put back after a failure. It is `Some` while the
    /// directory exists.
    parent_time: Option<SystemTime>,
}

impl Staging {
    /// Chooses the directory for a restore of `root`, and removes any that an interrupted restore of it has left.
    pub fn new(mount: &Mount, root: &Path, is_directory: bool) -> Result<Self> {
        let name = staging_name(&root);
        for left in root.ancestors().map(|directory| directory.join(&name)) {
            if mount.metadata(&left).is_some() {
                remove(&mount.absolute_path(&left)).map_err(cannot("remove", &left))?;
            }
        }
        let inside = if is_directory { root } else { root.parent().unwrap_or(root) };
        let parent = mount.nearest_directory(inside);
        Ok(Self { directory: parent.join(name), parent, parent_time: None })
    }

    /// Returns an unused path in the directory. It is random, so that a restore on another node never takes this file
    /// for one of its own.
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
