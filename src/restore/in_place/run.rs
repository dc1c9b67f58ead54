//! The steps of a restore in place, up to its first change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::compare::Comparison;
use super::later::{Later, LaterFiles};
use super::mount::{Mount, Undo};
use super::staging::Staging;
use super::switch::{Options, StagedFile, Switch, Work};
use crate::contents::{Contents, Item, JOURNALS};
use crate::downloads::{Downloads, Outcome};
use crate::error::{RestoreError, Result, cannot};
use crate::source::Source;
use crate::workspace::{Workspace, name_for, remove};
use litefs_py_backup::check_room;
use litefs_py_files::{can_set_owner, set_attributes, set_xattrs};
use litefs_py_store::{PageWriter, SqliteFile, beside};

pub struct InPlace<'a> {
    source: &'a Source,
    contents: &'a Contents,
    workspace: &'a Workspace,
    comparison: Comparison<'a>,
    downloads: Downloads<'a>,
    /// The databases that were written, each with its copy, and the journals that went into those.
    written: BTreeMap<&'a Path, PathBuf>,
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

    /// `mount` has to be looked at anew, because programs have written during the download. Every error but
    /// [`RestoreError::Incomplete`] leaves the mount as it was, and not with some old and some new files (Rule 77).
    pub fn run(&mut self, mount: &Mount, undo: &dyn Undo, options: Options) -> Result<Outcome> {
        let changed = self.fetch_changed(mount)?;
        let contents = self.contents;
        let observer = self.source.observer;
        let work = self.work(mount, &changed)?;
        if !options.is_new {
            self.check_owners(mount, &work)?;
        }
        self.written.clone_from(&work.databases);
        self.absorbed.clone_from(&work.absorbed);
        let mut staging = Staging::new(mount, &contents.root, contents.is_directory())?;
        check_room(&mount.path, work.file_bytes + work.database_bytes)?;
        let skipped = &self.downloads.damage;
        let switch = Switch { contents, mount, undo, options, observer, work: &work, skipped };
        let mut outcome = Outcome {
            resumed_bytes: self.downloads.resumed_bytes,
            skipped: skipped.clone(),
            ..Outcome::default()
        };
        if skipped.contains_key(&contents.root) {
            return Ok(outcome);
        }
        outcome.undo = switch.back_up()?;
        let files = self.stage(&work, &mut staging)?;
        switch.check()?;
        match switch.run(staging, &files, &mut outcome) {
            Ok(()) => Ok(outcome),
            // The transaction has not begun.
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
                    PageWriter::begin(&mount.place(path))?
                        .has_content_of(&SqliteFile::open(copy)?)?
                }
                _ => self.absorbed.contains(path) || skipped.contains_key(path),
            };
            if !is_equal {
                differences.insert(path.to_owned());
            }
        }
        for (path, item) in &contents.items {
            if item.is_directory() && !mount.found(path).is_some_and(|found| found.is_dir()) {
                differences.insert(path.clone());
            }
        }
        if removes && mount.place(&contents.root).is_dir() {
            differences.extend(
                LaterFiles { contents, mount, skipped }.visit(&contents.root, Later::Keep)?,
            );
        }
        Ok(differences)
    }

    /// Returns the paths that differ, and can be restored.
    fn fetch_changed(&mut self, mount: &Mount) -> Result<BTreeSet<&'a Path>> {
        let is_in_the_way =
            |directory: &&Path| mount.found(directory).is_some_and(|found| !found.is_dir());
        if let Some(path) = self.contents.root.ancestors().skip(1).find(is_in_the_way) {
            return Err(RestoreError::NoDirectory(mount.place(path)));
        }
        let mut changed = self.comparison.changed(mount)?;
        self.downloads.fetch(|path| changed.contains(path), 0)?;
        changed.retain(|path| !self.downloads.damage.contains_key(*path));
        Ok(changed)
    }

    fn work(&self, mount: &Mount, changed: &BTreeSet<&Path>) -> Result<Work<'a>> {
        let mut work = Work::default();
        for (path, item) in
            self.contents.items.iter().filter(|(path, _)| changed.contains(path.as_path()))
        {
            let copy = match (item, self.downloads.copy(path)) {
                (Item::Database(..), Some(copy)) => copy.to_owned(),
                // SQLite has used the file since, and programs may have it open.
                (Item::Entry(entry), _)
                    if mount.databases.contains_key(path)
                        && self.downloads.is_sqlite_file(path, entry)? =>
                {
                    work.absorbed.extend(
                        JOURNALS.into_iter().chain(["-shm"]).map(|suffix| beside(path, suffix)),
                    );
                    self.copy_with_journals(path)?
                }
                _ => continue,
            };
            work.database_bytes += item.bytes();
            work.databases.insert(path, copy);
        }
        for (entry, mut names) in self.contents.files() {
            names.retain(|path| {
                changed.contains(path)
                    && !work.databases.contains_key(path)
                    && !work.absorbed.contains(*path)
            });
            if !names.is_empty() {
                let extents = self.contents.tree_copy()?.extents(entry)?;
                work.file_bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
                work.files.push((entry, names));
            }
        }
        Ok(work)
    }

    /// Fails if a path would come back as this user's although it was another's, who could then no longer use it. All files
    /// are this user's on a mount that it owns, such as that of `litefs-py dev`, whoever has made the backup.
    fn check_owners(&self, mount: &Mount, work: &Work<'a>) -> Result<()> {
        let top = mount.path.metadata().map_err(cannot("read", &mount.path))?;
        if !mount.config.has_files() || top.uid() == rustix::process::geteuid().as_raw() {
            return Ok(());
        }
        let replaced: BTreeSet<_> = work.file_paths().collect();
        let foreign = self.contents.items.iter().find(|(path, item)| {
            item.entry().is_some_and(|entry| !can_set_owner(entry.permissions))
                && !self.downloads.damage.contains_key(*path)
                && (replaced.contains(path.as_path()) || mount.found(path).is_none())
        });
        foreign.map_or(Ok(()), |(path, _)| Err(RestoreError::NotOwner(mount.place(path))))
    }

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

    /// Gives the cluster all new files under temporary names. Returns them in the order of their paths.
    fn stage(&self, work: &Work<'a>, staging: &mut Staging) -> Result<Vec<StagedFile<'a>>> {
        let progress = self.source.progress("writing files", work.file_bytes);
        let mut files = Vec::new();
        for (entry, names) in &work.files {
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
