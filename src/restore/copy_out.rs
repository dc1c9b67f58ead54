//! Restores a path of the mount from the backup to a new file or directory on a local disk.
//!
//! The result is assembled in a temporary directory on the destination's file system, and is renamed only when it is
//! complete. Databases and large files are downloaded there first. Small files come from the *tree*, the database in
//! which the cluster stores all directories and ordinary files, and which [`Contents`] has downloaded already.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::contents::{Contents, Item, JOURNALS, journal_suffix};
use super::downloads::{Downloads, Outcome, sync};
use super::error::{RestoreError, Result, cannot};
use super::source::{Progress, Source};
use super::workspace::{Workspace, remove};
use litefs_py_base::durable;
use litefs_py_files::{Entry, set_attributes, set_permissions, set_xattrs};
use litefs_py_store::beside;

/// Restores `contents` to the path `to`. `staging` has to be on the same file system. `force` replaces an existing
/// file, but never a directory that has entries.
pub fn copy_out(
    source: &Source,
    contents: &Contents,
    staging: &Workspace,
    to: &Path,
    force: bool,
) -> Result<Outcome> {
    let is_empty = || fs::read_dir(to).is_ok_and(|mut names| names.next().is_none());
    if contents.is_directory() && to.symlink_metadata().is_ok() && !is_empty() {
        return Err(RestoreError::NotEmpty(to.to_owned()));
    }
    let directory = staging.path().join("result");
    remove(&directory)
        .and_then(|()| fs::create_dir(&directory))
        .map_err(cannot("make", &directory))?;
    // The files that lie wholly in the tree are not downloaded, but need room too.
    let mut small_bytes = 0;
    for (entry, _) in contents.files() {
        let extents = contents.tree_copy()?.extents(entry)?;
        if extents.iter().all(|extent| extent.block.is_none()) {
            small_bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
        }
    }
    let mut downloads = Downloads::new(source, contents, staging);
    downloads.fetch(|_| true, small_bytes)?;
    downloads.sync()?;
    let assembly = Assembly { contents, downloads: &downloads, top: directory.join("copy") };
    assembly.make_directories()?;
    assembly.add_files(&source.progress("writing", small_bytes))?;
    assembly.add_databases()?;
    assembly.finish(to, force || contents.is_directory())?;
    Ok(Outcome {
        resumed_bytes: downloads.resumed_bytes,
        skipped: downloads.damage,
        ..Outcome::default()
    })
}

/// Puts the result together under a temporary name.
struct Assembly<'a> {
    contents: &'a Contents,
    downloads: &'a Downloads<'a>,
    /// The temporary name of the restored file or directory.
    top: PathBuf,
}

impl Assembly<'_> {
    /// Where a path of the mount goes in the temporary result. A path outside the root is a journal of it.
    fn destination(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.contents.root) {
            Ok(within) => self.top.iter().chain(within).collect(),
            Err(_) => beside(&self.top, journal_suffix(path)),
        }
    }

    fn set_xattrs(&self, entry: &Entry, destination: &Path) -> Result<()> {
        set_xattrs(self.contents.tree_copy()?, entry, destination)
            .map_err(cannot("set the extended attributes of", destination))
    }

    fn make_directories(&self) -> Result<()> {
        if self.contents.root.as_os_str().is_empty() {
            DirBuilder::new().mode(0o700).create(&self.top).map_err(cannot("make", &self.top))?;
        }
        for (path, item) in self.contents.items.iter().filter(|(_, item)| item.is_directory()) {
            let destination = self.destination(path);
            DirBuilder::new()
                .mode(0o700)
                .create(&destination)
                .map_err(cannot("make", &destination))?;
            item.entry().map_or(Ok(()), |entry| self.set_xattrs(entry, &destination))?;
        }
        Ok(())
    }

    /// Writes the ordinary files and symbolic links, with their hard links and attributes.
    fn add_files(&self, progress: &Progress) -> Result<()> {
        let mut files = self.contents.files();
        // The downloaded files are moved last, so that a repeated restore still has them if the slow writing is
        // interrupted.
        files.sort_by_key(|(_, names)| self.downloads.copy(names[0]).is_some());
        for (entry, mut names) in files {
            names.retain(|path| !self.downloads.damage.contains_key(*path));
            let Some((path, others)) = names.split_first() else { continue };
            let first = self.destination(path);
            match self.downloads.copy(path) {
                Some(copy) => fs::rename(copy, &first).map_err(cannot("make", &first))?,
                None => self.downloads.write(path, entry, &first, progress)?,
            }
            for other in others.iter().map(|path| self.destination(path)) {
                // A file system without hard links gets a copy.
                match fs::hard_link(&first, &other) {
                    Ok(()) => {}
                    Err(_) if entry.is_file() => {
                        fs::copy(&first, &other).map_err(cannot("write", &other))?;
                        sync(&other)?;
                    }
                    Err(_) => self.downloads.write(path, entry, &other, progress)?,
                }
            }
            for destination in names.iter().map(|path| self.destination(path)) {
                self.set_xattrs(entry, &destination)?;
                set_attributes(entry, &destination)
                    .map_err(cannot("set the attributes of", &destination))?;
            }
        }
        Ok(())
    }

    /// Moves the downloaded databases into the result, except the damaged ones.
    fn add_databases(&self) -> Result<()> {
        for (path, item) in &self.contents.items {
            let (Item::Database(_, _, entry), Some(copy)) = (item, self.downloads.copy(path))
            else {
                continue;
            };
            if self.downloads.damage.contains_key(path) {
                continue;
            }
            let destination = self.destination(path);
            fs::rename(copy, &destination).map_err(cannot("make", &destination))?;
            if let Some(entry) = entry {
                self.set_xattrs(entry, &destination)?;
                set_permissions(entry.permissions, &destination)
                    .map_err(cannot("set the owner and the mode of", &destination))?;
            }
        }
        Ok(())
    }

    /// Syncs the directories, sets their attributes, and renames the result to `to`.
    fn finish(&self, to: &Path, replaces: bool) -> Result<()> {
        let Contents { items, root, .. } = self.contents;
        // A read-only directory can be neither filled nor moved. So modes are set last, and the root's after its rename.
        for (path, item) in items.iter().rev().filter(|(path, _)| *path != root) {
            finish_directory(item, &self.destination(path))?;
        }
        for suffix in JOURNALS.into_iter().chain([""]) {
            let from = beside(&self.top, suffix);
            if from.symlink_metadata().is_ok() {
                rename_into_place(&from, &beside(to, suffix), replaces)?;
            }
        }
        finish_directory(items.get(root).unwrap_or(&Item::ImpliedDirectory), to)
    }
}

/// Renames a file or a directory durably. Unless it `replaces`, an existing `to` is an error.
fn rename_into_place(from: &Path, to: &Path, replaces: bool) -> Result<()> {
    let flags = if replaces { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
    let named = match renameat_with(CWD, from, CWD, to, flags) {
        Err(Errno::EXIST) => return Err(RestoreError::Taken(to.to_owned())),
        // This file system does not support `RENAME_NOREPLACE` (rename(2)).
        Err(Errno::INVAL) if !to.exists() => fs::rename(from, to),
        named => named.map_err(io::Error::from),
    };
    named.and_then(|()| durable::sync_parent(to)).map_err(cannot("make", to))
}

fn finish_directory(item: &Item, path: &Path) -> Result<()> {
    if !item.is_directory() {
        return Ok(());
    }
    sync(path)?;
    item.entry().map_or(Ok(()), |entry| set_attributes(entry, path)).map_err(cannot("write", path))
}
