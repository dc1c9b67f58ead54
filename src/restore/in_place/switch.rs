//! Makes the visible changes of a restore in place, which replaces a path on the live replicated mount by its state in
//! the backup.
//!
//! The path that is restored is the *root*. The caller downloads the databases, and *stages* the ordinary files: it
//! writes them under temporary names into a hidden [`Staging`] directory on the mount. It uses a [`Switch`] in three
//! steps:
//!
//! 1. [`Switch::back_up`] backs up the data that will be replaced, so that another restore can undo this one.
//! 2. [`Switch::check`] looks for obstacles, while nothing has changed yet.
//! 3. [`Switch::run`] renames the files into place, replaces each database in one transaction, removes the files that
//!    the restored state lacks, and sets the attributes. Files come before databases, so that a row never refers to a
//!    missing file.
//!
//! Programs may write to a database between steps 1 and 3. So step 3 looks at each database again under its write lock,
//! and backs it up if its *position* (its transaction id and checksum) has changed. If the root is a single existing
//! database, step 1 does nothing, and that is its only backup.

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
use litefs_py_files::{
    Entry, Permissions, remove_other_xattrs, set_attributes, set_permissions, set_xattrs,
};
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
    /// Whether this restores to a new path, which must not exist yet.
    pub is_new: bool,
}

/// The files and databases that a restore has to write.
#[derive(Default)]
pub struct ChangeSet<'a> {
    /// Each ordinary file or symbolic link, with the paths of its hard links, of which there is at least one.
    pub files: Vec<(&'a Entry, Vec<&'a Path>)>,
    /// Each database with its downloaded copy.
    pub databases: BTreeMap<&'a Path, PathBuf>,
    /// The paths of `-wal` and `-journal` files in the backup whose content goes into one of these databases, so that
    /// they are not restored as files.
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
    /// Whether it begins with SQLite's magic string. Such a file is an ordinary one until SQLite first uses it.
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
    /// Backs up what will be replaced, and returns the restore point that has it. `None` means that there is no such
    /// point.
    pub fn back_up(&self) -> Result<Option<UndoPoint>> {
        let root = &self.contents.root;
        // A single database is backed up later, under its write lock. A path that does not exist has nothing to back up.
        if self.is_one_database() || self.mount.metadata(root).is_none() {
            return Ok(None);
        }
        match self.undo.back_up_moment(root) {
            // A failed backup does no harm if the restore only adds files.
            Err(_) if !self.replaces_anything()? => Ok(None),
            backed_up => self.require_backup(root, backed_up),
        }
    }

    /// Looks for what would stop the switch halfway: a directory that this user may not change, or a database that a
    /// program keeps locked.
    pub fn check(&self) -> Result<()> {
        let databases = self.changes.databases.iter().map(|(path, copy)| (*path, copy));
        let (existing, new): (Vec<_>, Vec<_>) =
            databases.partition(|(path, _)| self.mount.databases.contains_key(*path));
        let created_paths = self.changes.file_paths().chain(new.iter().map(|(path, _)| *path));
        for parent in created_paths.filter_map(Path::parent).collect::<BTreeSet<_>>() {
            let directory = self.mount.nearest_directory(parent);
            access(&directory, Access::WRITE_OK).map_err(cannot("write in", &directory))?;
        }
        for (path, copy) in existing {
            // This only tests whether the write lock can be had. `replace` calls the callback once it has the lock, and
            // writes nothing if the callback fails.
            let abort = || Err::<(), ()>(());
            let _aborted = replace(copy, &self.mount.absolute_path(path), LOCK_TIMEOUT, abort)?;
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
            let action =
                if self.options.removes { ExtraFileAction::Remove } else { ExtraFileAction::Keep };
            outcome.later = self.visit_extra_files(action)?.len();
        }
        self.set_all_attributes()
    }

    /// Writes the changed databases. It also records in `outcome` the position that each restored database had before,
    /// if the backup has that position.
    fn write_databases(&self, progress: &Progress, outcome: &mut Outcome) -> Result<()> {
        // Without an undo point, the path is new, or the backup has failed and the restore goes on without it.
        let keeps_undo = self.is_one_database() || outcome.undo.is_some();
        for (path, item) in self.contents.items.iter().filter(|(path, _)| self.is_restored(path)) {
            let undo_position = match (self.changes.databases.get(path.as_path()), item) {
                (Some(copy), _) => {
                    // Shows the step to the user before the first bytes are counted.
                    progress.show_ahead(0);
                    let replaced_position = self.write_database(path, copy, keeps_undo)?;
                    progress.add(item.bytes());
                    replaced_position
                }
                // The database already is in the restored state.
                (None, Item::Database(..)) if keeps_undo => {
                    position_of(&self.mount.absolute_path(path))
                }
                _ => None,
            };
            if let Some(position) = undo_position {
                outcome.undo_positions.insert(path.clone(), position);
            }
        }
        Ok(())
    }

    /// Whether the restore replaces just one existing database.
    fn is_one_database(&self) -> bool {
        let root = &self.contents.root;
        matches!(self.contents.items.get(root), Some(Item::Database(..)))
            && self.mount.databases.contains_key(root)
    }

    /// Whether a path is restored: its backup is not damaged, and it is no database that is excluded from the backup.
    fn is_restored(&self, path: &Path) -> bool {
        !self.skipped.contains_key(path) && !self.mount.is_left_alone(self.contents, path)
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
        let removes_extra_files = self.options.removes && self.contents.is_directory();
        Ok(removes_extra_files && !self.visit_extra_files(ExtraFileAction::Keep)?.is_empty())
    }

    /// Turns a failed backup of `path` into an error, or into `None` if the user has given `--force`.
    fn require_backup<T>(&self, path: &Path, backed_up: Result<T, NodeError>) -> Result<Option<T>> {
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
        for journal in JOURNALS.map(|suffix| beside(path, suffix)) {
            if !self.contents.items.contains_key(&journal)
                && self.mount.metadata(&journal).is_some_and(|live| live.is_file())
            {
                remove(&self.mount.absolute_path(&journal))?;
            }
        }
        Ok(())
    }

    /// Replaces or creates a database from its downloaded copy. With `keeps_undo`, its present state is backed up first.
    /// Returns the position that was replaced, if the backup has that.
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
            Some(_) if self.options.is_new => Err(RestoreError::Taken(live_path.clone())),
            Some(position) if keeps_undo => self.back_up_database(path, position),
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
        if !self.options.is_new {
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

    /// Makes sure that the backup has a database at this position. Returns the position if it does, and `None` if the
    /// restore goes on although it does not.
    fn back_up_database(&self, path: &Path, position: String) -> Result<Option<String>> {
        let is_excluded =
            database_name(path).is_some_and(|name| self.mount.config.backup.excludes(&name));
        // `mount.databases` has the positions from before `Self::back_up`, which has covered all but a single database.
        let is_unchanged =
            self.mount.databases.get(path).is_some_and(|earlier| earlier.to_string() == position);
        let backed_up = if is_excluded {
            Err("backup.exclude leaves it out".into())
        } else if is_unchanged && !self.is_one_database() {
            Ok(())
        } else {
            self.undo.back_up()
        };
        match backed_up {
            // In the restore of a directory, the ordinary files are replaced by now, and stopping would leave a mixture
            // of two states. Only what was written since `Self::back_up` has no backup.
            Err(error) if self.contents.is_directory() => {
                let path = path.display();
                self.observer.warn(&format!(
                    "warning: what was written to {path} during the restore has no backup: {error}"
                ));
                Ok(None)
            }
            backed_up => self.require_backup(path, backed_up.map(|()| position)),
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
        // A mount that has only databases stores no attributes.
        if !self.mount.config.has_files() {
            return Ok(());
        }
        let exists = |path: &Path| !self.changes.absorbed.contains(path) && self.is_restored(path);
        for (path, item) in self.contents.items.iter().rev().filter(|(path, _)| exists(path)) {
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
                Item::Database(_, _, Some(entry)) => set_permissions(entry.permissions, &live_path),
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

/// The position of a database, from the `-pos` file that the mount shows beside it. Returns `None` if the database does
/// not exist, or has no transaction yet.
fn position_of(file: &Path) -> Option<String> {
    let text = fs::read_to_string(beside(file, "-pos")).ok()?;
    // The text begins with the transaction id, as 16 hexadecimal digits.
    let is_empty = text.starts_with("0000000000000000");
    if is_empty { None } else { Some(text.trim().to_owned()) }
}

/// A hidden directory on the mount, which has the restored files until all of them are complete. It is made when it is
/// first needed, and removed when this is dropped.
pub struct Staging {
    parent: PathBuf,
    directory: PathBuf,
    /// The modification time that `parent` had before `directory` was made. A failed restore puts it back. It is `Some`
    /// exactly while `directory` exists.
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

    /// Returns an unused path in the directory, and makes the directory at the first call. The name is random, because a
    /// restore of the same root on another node uses the same directory.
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
