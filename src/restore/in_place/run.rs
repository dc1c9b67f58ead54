//! Drives a restore in place, which replaces a path on the live replicated mount by its state in the backup.
//!
//! 1. [`InPlace::prepare`] downloads what differs, while applications still run. The caller then stops them.
//! 2. [`InPlace::run`] downloads what has changed since, backs up the present data (the *undo backup*), and *stages* the
//!    ordinary files: it writes them to a hidden [`Staging`] directory on the mount.
//! 3. Only then does an [`Installer`] make the visible changes. It renames the staged files, and replaces each database in
//!    one transaction, so that programs can keep it open. If the path is a single database, its undo backup is made only
//!    now, under its write lock.
//! 4. [`InPlace::differences`] verifies the result.
//!
//! There is one special case. A SQLite file that was copied onto the mount is an ordinary file until SQLite first uses
//! it, and a replicated database from then on. So the backup may have an ordinary file, with a `-wal` or `-journal`
//! file beside it, where the mount has a database. The path is then written as a database. The content of the two
//! journals goes into that database. They are not restored as files, and neither is a `-shm` file: they are *absorbed*.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::changes::{ChangeSet, Options};
use super::compare::Comparison;
use super::extra_files::ExtraFiles;
use super::install::Installer;
use super::mount::{Mount, Undo};
use super::staging::{StagedFile, Staging};
use super::undo_backup::UndoBackup;
use crate::contents::{Contents, Item};
use crate::downloads::Downloads;
use crate::error::{RestoreError, Result, cannot};
use crate::outcome::Outcome;
use crate::source::Source;
use crate::sqlite_files::{JOURNAL_AND_FILE_SUFFIXES, JOURNAL_SUFFIXES};
use crate::workspace::{Workspace, name_for, remove};
use litefs_py_backup::check_room;
use litefs_py_files::{can_set_owner, set_attributes, set_xattrs};
use litefs_py_store::{PageWriter, SqliteFile, beside};

/// A restore in place of one path.
pub struct InPlace<'a> {
    source: &'a Source,
    /// The state to restore.
    contents: &'a Contents,
    /// The local directory for the downloads.
    workspace: &'a Workspace,
    comparison: Comparison<'a>,
    downloads: Downloads<'a>,
    /// The databases that [`Self::run`] has written, each with its downloaded copy, for [`Self::differences`].
    written: BTreeMap<&'a Path, PathBuf>,
    /// The journals that went into those databases, and so do not exist as files.
    absorbed: BTreeSet<PathBuf>,
}

impl<'a> InPlace<'a> {
    /// Downloads what differs now, and changes nothing. Applications may run meanwhile.
    pub fn prepare(
        source: &'a Source,
        contents: &'a Contents,
        workspace: &'a Workspace,
        mount: &Mount,
    ) -> Result<Self> {
        let comparison = Comparison::new(source, contents);
        let downloads = Downloads::new(source, contents, workspace);
        let mut restore = Self {
            source,
            contents,
            workspace,
            comparison,
            downloads,
            written: BTreeMap::new(),
            absorbed: BTreeSet::new(),
        };
        restore.fetch_changed(mount)?;
        Ok(restore)
    }

    /// Carries out the restore. `mount` must be a fresh description of the mount, because programs have written during
    /// the download. `node` makes the undo backup, so that another restore can undo this one.
    ///
    /// Every error but [`RestoreError::Incomplete`] leaves the mount as it was.
    pub fn run(&mut self, mount: &Mount, node: &dyn Undo, options: Options) -> Result<Outcome> {
        // Download and plan the changes, and check that they are possible.
        let changed = self.fetch_changed(mount)?;
        let contents = self.contents;
        let observer = self.source.observer;
        let changes = self.plan_changes(mount, &changed)?;
        // A new path replaces nothing that the original owners use, so its owners may differ from theirs.
        if !options.is_to_new_path {
            self.check_owners(mount, &changes)?;
        }
        self.written.clone_from(&changes.databases);
        self.absorbed.clone_from(&changes.absorbed);
        let mut staging = Staging::new(mount, &contents.root, contents.is_directory())?;
        check_room(&mount.path, changes.file_bytes + changes.database_bytes)?;

        // Paths whose backup is damaged are skipped. If that is the restored path itself, nothing is left to do.
        let skipped = &self.downloads.skipped;
        let mut outcome = Outcome {
            resumed_bytes: self.downloads.resumed_bytes,
            skipped: skipped.clone(),
            ..Outcome::default()
        };
        if skipped.contains_key(&contents.root) {
            return Ok(outcome);
        }

        // Back up the present data, unless it is a single database, and stage the files. Nothing visible changes before
        // `installer.run`.
        let changes = &changes;
        let undo_backup =
            &UndoBackup { contents, mount, node, options, observer, changes, skipped };
        outcome.undo = undo_backup.back_up_root()?;
        let files = self.stage(changes, &mut staging)?;
        let installer =
            Installer { contents, mount, undo_backup, options, observer, changes, skipped };
        installer.check_for_obstacles()?;
        match installer.run(staging, &files, &mut outcome) {
            Ok(()) => Ok(outcome),
            // The undo backup of a single database has failed, or its new name was taken. Both are noticed before anything is
            // written, so the restore is not incomplete.
            Err(error @ (RestoreError::NoUndo { .. } | RestoreError::Taken(_)))
                if !contents.is_directory() =>
            {
                Err(error)
            }
            Err(error) => {
                // The error tells the user which argument of `--at` undoes the changes so far.
                let undo_at = outcome.undo.map(|point| format!("entry:{}", point.entry));
                Err(RestoreError::Incomplete { source: Box::new(error), undo_at })
            }
        }
    }

    /// The paths at which the mount differs from the backup. After [`Self::run`], there are none unless something else
    /// has written there. Files that the restored state lacks count only with `removes_extra_files`.
    pub fn differences(
        &mut self,
        mount: &Mount,
        removes_extra_files: bool,
    ) -> Result<BTreeSet<PathBuf>> {
        let (contents, skipped) = (self.contents, &self.downloads.skipped);
        let mut differences = BTreeSet::new();
        // The comparison lists what a restore would write. That includes a single database even if it is equal.
        for path in self.comparison.changed(mount)? {
            let is_as_intended = match self.written.get(path) {
                Some(copy) if mount.databases.contains_key(path) => {
                    has_same_content(&mount.absolute_path(path), copy)?
                }
                // Absorbed journals and damaged paths were left out on purpose.
                _ => self.absorbed.contains(path) || skipped.contains_key(path),
            };
            if !is_as_intended {
                differences.insert(path.to_owned());
            }
        }
        for (path, item) in &contents.items {
            if item.is_directory() && !mount.metadata(path).is_some_and(|live| live.is_dir()) {
                differences.insert(path.clone());
            }
        }
        if removes_extra_files && mount.absolute_path(&contents.root).is_dir() {
            differences.extend(ExtraFiles { contents, mount, skipped }.list()?);
        }
        Ok(differences)
    }

    /// Downloads the paths that differ on the mount, and returns those whose backup is not damaged.
    fn fetch_changed(&mut self, mount: &Mount) -> Result<BTreeSet<&'a Path>> {
        // A directory above the restored path may have been replaced by a file, which this restore must not remove.
        let is_no_directory =
            |ancestor: &&Path| mount.metadata(ancestor).is_some_and(|live| !live.is_dir());
        if let Some(path) = self.contents.root.ancestors().skip(1).find(is_no_directory) {
            return Err(RestoreError::NoDirectory(mount.absolute_path(path)));
        }
        let mut changed = self.comparison.changed(mount)?;
        // The workspace's disk needs room for the downloads, and for nothing else.
        let extra_room_bytes = 0;
        self.downloads.fetch(|path| changed.contains(path), extra_room_bytes)?;
        changed.retain(|path| !self.downloads.skipped.contains_key(*path));
        Ok(changed)
    }

    /// Sorts the changed paths into databases and ordinary files.
    fn plan_changes(&self, mount: &Mount, changed: &BTreeSet<&Path>) -> Result<ChangeSet<'a>> {
        let mut changes = ChangeSet::default();
        // First the paths that are written as databases, each from a local copy.
        for (path, item) in
            self.contents.items.iter().filter(|(path, _)| changed.contains(path.as_path()))
        {
            let copy = match (item, self.downloads.local_copy(path)) {
                (Item::Database(..), Some(copy)) => copy.to_owned(),
                // The special case: an ordinary SQLite file in the backup, and a database on the mount.
                (Item::Entry(entry), _)
                    if mount.databases.contains_key(path)
                        && self.downloads.is_sqlite_file(path, entry)? =>
                {
                    changes.absorbed.extend(
                        JOURNAL_SUFFIXES
                            .into_iter()
                            .chain(["-shm"])
                            .map(|suffix| beside(path, suffix)),
                    );
                    self.copy_with_journals(path)?
                }
                _ => continue,
            };
            changes.database_bytes += item.bytes();
            changes.databases.insert(path, copy);
        }
        // All other changed paths are written as files.
        for (entry, mut names) in self.contents.files() {
            names.retain(|path| {
                changed.contains(path)
                    && !changes.databases.contains_key(path)
                    && !changes.absorbed.contains(*path)
            });
            if !names.is_empty() {
                // The tree is the backup's database of ordinary files. It lists the ranges (extents) that have data.
                let extents = self.contents.tree_copy()?.extents(entry)?;
                changes.file_bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
                changes.files.push((entry, names));
            }
        }
        Ok(changes)
    }

    /// Fails if the restore would create a path whose original owner or group this user cannot set. The original owner
    /// might then be unable to use it.
    fn check_owners(&self, mount: &Mount, changes: &ChangeSet<'a>) -> Result<()> {
        let top = mount.path.metadata().map_err(cannot("read", &mount.path))?;
        // A mount with only databases stores no owners. And on a mount that this user owns, such as that of
        // `litefs-py dev`, all files are meant to be this user's, whoever has made the backup.
        let is_own_mount = || top.uid() == rustix::process::geteuid().as_raw();
        if !mount.config.has_files() || is_own_mount() {
            return Ok(());
        }
        let replaced: BTreeSet<_> = changes.file_paths().collect();
        let is_created = |path: &Path| replaced.contains(path) || mount.metadata(path).is_none();
        for (path, item) in &self.contents.items {
            let has_foreign_owner =
                item.entry().is_some_and(|entry| !can_set_owner(entry.permissions));
            if has_foreign_owner && !self.downloads.skipped.contains_key(path) && is_created(path) {
                return Err(RestoreError::NotOwner(mount.absolute_path(path)));
            }
        }
        Ok(())
    }

    /// Writes an ordinary SQLite file and its journals from the backup to the workspace, and returns the path of the
    /// copy.
    fn copy_with_journals(&self, path: &Path) -> Result<PathBuf> {
        let directory = self.workspace.path().join(name_for(&path));
        remove(&directory)
            .and_then(|()| fs::create_dir(&directory))
            .map_err(cannot("make", &directory))?;
        let copy = directory.join("database");
        // The suffixes are `-wal`, `-journal`, and an empty one for the file itself.
        for suffix in JOURNAL_AND_FILE_SUFFIXES {
            let path = beside(path, suffix);
            if let Some(entry) = self.contents.file(&path) {
                let progress = self.source.progress("copying", entry.size);
                self.downloads.create_file(&path, entry, &beside(&copy, suffix), &progress)?;
            }
        }
        Ok(copy)
    }

    /// Writes all new files to the mount under temporary names, and returns them in the order of their final paths.
    fn stage(&self, changes: &ChangeSet<'a>, staging: &mut Staging) -> Result<Vec<StagedFile<'a>>> {
        let progress = self.source.progress("writing files", changes.file_bytes);
        let mut files = Vec::new();
        for (entry, names) in &changes.files {
            // The content is written for the first name, and each further name becomes a hard link to it.
            let path = names[0];
            let first = staging.new_name()?;
            self.downloads.create_file(path, entry, &first, &progress)?;
            set_xattrs(self.contents.tree_copy()?, entry, &first).map_err(cannot("write", path))?;
            set_attributes(entry, &first).map_err(cannot("write", path))?;
            let is_sqlite_file = self.downloads.is_sqlite_file(path, entry)?;
            for path in &names[1..] {
                let staged = staging.new_name()?;
                fs::hard_link(&first, &staged).map_err(cannot("link", path))?;
                files.push(StagedFile { path, staged, is_sqlite_file });
            }
            files.push(StagedFile { path, staged: first, is_sqlite_file });
        }
        files.sort_unstable_by_key(|file| file.path);
        Ok(files)
    }
}

/// Whether the database at `live_path` has the same content as the SQLite file `copy`. This writes nothing.
fn has_same_content(live_path: &Path, copy: &Path) -> Result<bool> {
    let is_same = PageWriter::begin(live_path)?.has_content_of(&SqliteFile::open(copy)?)?;
    Ok(is_same)
}
