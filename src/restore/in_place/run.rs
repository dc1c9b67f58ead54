//! Drives a restore in place, which replaces a path on the live replicated mount by its state in the backup.
//!
//! [`InPlace::prepare`] downloads what differs while applications still run. The caller then stops them, and calls
//! [`InPlace::run`]. That downloads what has changed since, backs up the present data, and writes the ordinary files to
//! a hidden [`Staging`] directory on the mount. Only then does a [`Switch`] make the visible changes.
//! [`InPlace::differences`] verifies the result.
//!
//! Databases are not staged. Each is replaced in one transaction, so programs can keep it open. A SQLite file that was
//! copied onto the mount is an ordinary file until SQLite first uses it. If the backup has it as such a file and the
//! mount has it as a database, it is written as a database, which *absorbs* its journal and WAL from the backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::compare::{Comparison, ExtraFileAction, ExtraFiles};
use super::mount::{Mount, Undo};
use super::switch::{ChangeSet, Options, StagedFile, Staging, Switch};
use crate::contents::{Contents, Item, JOURNALS};
use crate::downloads::{Downloads, Outcome};
use crate::error::{RestoreError, Result, cannot};
use crate::source::Source;
use crate::workspace::{Workspace, name_for, remove};
use litefs_py_backup::check_room;
use litefs_py_files::{can_set_owner, set_attributes, set_xattrs};
use litefs_py_store::{PageWriter, SqliteFile, beside};

/// A restore in place of one path.
pub struct InPlace<'a> {
    source: &'a Source,
    /// The state to restore.
    contents: &'a Contents,
    workspace: &'a Workspace,
    comparison: Comparison<'a>,
    downloads: Downloads<'a>,
    /// The databases that were written, each with its downloaded copy.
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

    /// Carries out the restore. `mount` has to be described anew, because programs have written during the download.
    /// Every error but [`RestoreError::Incomplete`] leaves the mount as it was, and never with some old and some new
    /// files.
    pub fn run(&mut self, mount: &Mount, undo: &dyn Undo, options: Options) -> Result<Outcome> {
        let changed = self.fetch_changed(mount)?;
        let contents = self.contents;
        let observer = self.source.observer;
        let changes = self.plan_changes(mount, &changed)?;
        if !options.is_new {
            self.check_owners(mount, &changes)?;
        }
        self.written.clone_from(&changes.databases);
        self.absorbed.clone_from(&changes.absorbed);
        let mut staging = Staging::new(mount, &contents.root, contents.is_directory())?;
        check_room(&mount.path, changes.file_bytes + changes.database_bytes)?;
        let skipped = &self.downloads.damage;
        let switch =
            Switch { contents, mount, undo, options, observer, changes: &changes, skipped };
        let mut outcome = Outcome {
            resumed_bytes: self.downloads.resumed_bytes,
            skipped: skipped.clone(),
            ..Outcome::default()
        };
        if skipped.contains_key(&contents.root) {
            return Ok(outcome);
        }
        outcome.undo = switch.back_up()?;
        let files = self.stage(&changes, &mut staging)?;
        switch.check()?;
        match switch.run(staging, &files, &mut outcome) {
            Ok(()) => Ok(outcome),
            // A single database was refused before its transaction began, so nothing has changed.
            Err(error @ (RestoreError::NoUndo { .. } | RestoreError::Taken(_)))
                if !contents.is_directory() =>
            {
                Err(error)
            }
            Err(error) => {
                let undo_at = outcome.undo.map(|point| format!("entry:{}", point.entry));
                Err(RestoreError::Incomplete { source: Box::new(error), undo_at })
            }
        }
    }

    /// The paths at which the mount differs from the backup. After [`Self::run`], there are none unless something else
    /// has written there. Files that were created later count if the restore `removes` them.
    pub fn differences(&mut self, mount: &Mount, removes: bool) -> Result<BTreeSet<PathBuf>> {
        let (contents, skipped) = (self.contents, &self.downloads.damage);
        let mut differences = BTreeSet::new();
        for path in self.comparison.changed(mount)? {
            let is_equal = match self.written.get(path) {
                Some(copy) if mount.databases.contains_key(path) => {
                    PageWriter::begin(&mount.absolute_path(path))?
                        .has_content_of(&SqliteFile::open(copy)?)?
                }
                _ => self.absorbed.contains(path) || skipped.contains_key(path),
            };
            if !is_equal {
                differences.insert(path.to_owned());
            }
        }
        for (path, item) in &contents.items {
            if item.is_directory() && !mount.metadata(path).is_some_and(|found| found.is_dir()) {
                differences.insert(path.clone());
            }
        }
        if removes && mount.absolute_path(&contents.root).is_dir() {
            differences.extend(
                ExtraFiles { contents, mount, skipped }
                    .visit(&contents.root, ExtraFileAction::Keep)?,
            );
        }
        Ok(differences)
    }

    /// Downloads the paths that differ on the mount, and returns those whose backup is not damaged.
    fn fetch_changed(&mut self, mount: &Mount) -> Result<BTreeSet<&'a Path>> {
        let is_in_the_way =
            |directory: &&Path| mount.metadata(directory).is_some_and(|found| !found.is_dir());
        if let Some(path) = self.contents.root.ancestors().skip(1).find(is_in_the_way) {
            return Err(RestoreError::NoDirectory(mount.absolute_path(path)));
        }
        let mut changed = self.comparison.changed(mount)?;
        self.downloads.fetch(|path| changed.contains(path), 0)?;
        changed.retain(|path| !self.downloads.damage.contains_key(*path));
        Ok(changed)
    }

    /// Sorts the changed paths into databases and ordinary files.
    fn plan_changes(&self, mount: &Mount, changed: &BTreeSet<&Path>) -> Result<ChangeSet<'a>> {
        let mut changes = ChangeSet::default();
        for (path, item) in
            self.contents.items.iter().filter(|(path, _)| changed.contains(path.as_path()))
        {
            let copy = match (item, self.downloads.copy(path)) {
                (Item::Database(..), Some(copy)) => copy.to_owned(),
                // The backup has an ordinary file, which has since become a database that programs may have open.
                (Item::Entry(entry), _)
                    if mount.databases.contains_key(path)
                        && self.downloads.is_sqlite_file(path, entry)? =>
                {
                    changes.absorbed.extend(
                        JOURNALS.into_iter().chain(["-shm"]).map(|suffix| beside(path, suffix)),
                    );
                    self.copy_with_journals(path)?
                }
                _ => continue,
            };
            changes.database_bytes += item.bytes();
            changes.databases.insert(path, copy);
        }
        for (entry, mut names) in self.contents.files() {
            names.retain(|path| {
                changed.contains(path)
                    && !changes.databases.contains_key(path)
                    && !changes.absorbed.contains(*path)
            });
            if !names.is_empty() {
                let extents = self.contents.tree_copy()?.extents(entry)?;
                changes.file_bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
                changes.files.push((entry, names));
            }
        }
        Ok(changes)
    }

    /// Fails if a path would be created that this user cannot give back to its owner, who could then no longer use it.
    /// On a mount that this user owns, such as that of `litefs-py dev`, all files are this user's, whoever has made the
    /// backup.
    fn check_owners(&self, mount: &Mount, changes: &ChangeSet<'a>) -> Result<()> {
        let top = mount.path.metadata().map_err(cannot("read", &mount.path))?;
        if !mount.config.has_files() || top.uid() == rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        let replaced: BTreeSet<_> = changes.file_paths().collect();
        let foreign = self.contents.items.iter().find(|(path, item)| {
            item.entry().is_some_and(|entry| !can_set_owner(entry.permissions))
                && !self.downloads.damage.contains_key(*path)
                && (replaced.contains(path.as_path()) || mount.metadata(path).is_none())
        });
        foreign.map_or(Ok(()), |(path, _)| Err(RestoreError::NotOwner(mount.absolute_path(path))))
    }

    /// Writes an ordinary SQLite file and its journals from the backup to the workspace, and returns the path of the
    /// copy.
    fn copy_with_journals(&self, path: &Path) -> Result<PathBuf> {
        let directory = self.workspace.path().join(name_for(&path));
        remove(&directory)
            .and_then(|()| fs::create_dir(&directory))
            .map_err(cannot("make", &directory))?;
        let copy = directory.join("database");
        for suffix in JOURNALS.into_iter().chain([""]) {
            let path = beside(path, suffix);
            if let Some(entry) = self.contents.file(&path) {
                let progress = self.source.progress("copying", entry.size);
                self.downloads.write(&path, entry, &beside(&copy, suffix), &progress)?;
            }
        }
        Ok(copy)
    }

    /// Writes all new files to the mount under temporary names, and returns them in the order of their final paths.
    fn stage(&self, changes: &ChangeSet<'a>, staging: &mut Staging) -> Result<Vec<StagedFile<'a>>> {
        let progress = self.source.progress("writing files", changes.file_bytes);
        let mut files = Vec::new();
        for (entry, names) in &changes.files {
            let path = names[0];
            let first = staging.new_name()?;
            self.downloads.write(path, entry, &first, &progress)?;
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
