//! Restores a path to a new file or directory, which gets its final name only when it is complete.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;

use super::contents::{Contents, Item, JOURNALS, journal_suffix};
use super::downloads::{Downloads, Outcome, sync};
use super::error::{RestoreError, Result, cannot};
use super::progress::Progress;
use super::source::Source;
use super::workspace::{Workspace, remove};
use litefs_py_base::durable;
use litefs_py_files::{Entry, set_attributes, set_permissions, set_xattrs};
use litefs_py_store::beside;

/// `staging` is on the file system of `to`. `force` replaces a file, but never a directory.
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
    top: PathBuf,
}

impl Assembly<'_> {
    fn place(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.contents.root) {
            Ok(within) => self.top.iter().chain(within).collect(),
            Err(_) => beside(&self.top, journal_suffix(path)),
        }
    }

    fn set_xattrs(&self, entry: &Entry, place: &Path) -> Result<()> {
        set_xattrs(self.contents.tree_copy()?, entry, place)
            .map_err(cannot("set the extended attributes of", place))
    }

    fn make_directories(&self) -> Result<()> {
        if self.contents.root.as_os_str().is_empty() {
            DirBuilder::new().mode(0o700).create(&self.top).map_err(cannot("make", &self.top))?;
        }
        for (path, item) in self.contents.items.iter().filter(|(_, item)| item.is_directory()) {
            let place = self.place(path);
            DirBuilder::new().mode(0o700).create(&place).map_err(cannot("make", &place))?;
            item.entry().map_or(Ok(()), |entry| self.set_xattrs(entry, &place))?;
        }
        Ok(())
    }

    fn add_files(&self, progress: &Progress) -> Result<()> {
        let mut files = self.contents.files();
        // The downloads move last, so that they are still there after an interruption of the slow part.
        files.sort_by_key(|(_, names)| self.downloads.copy(names[0]).is_some());
        for (entry, mut names) in files {
            names.retain(|path| !self.downloads.damage.contains_key(*path));
            let Some((path, others)) = names.split_first() else { continue };
            let first = self.place(path);
            match self.downloads.copy(path) {
                Some(copy) => fs::rename(copy, &first).map_err(cannot("make", &first))?,
                None => self.downloads.write(path, entry, &first, progress)?,
            }
            for other in others.iter().map(|path| self.place(path)) {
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
            for place in names.iter().map(|path| self.place(path)) {
                self.set_xattrs(entry, &place)?;
                set_attributes(entry, &place).map_err(cannot("set the attributes of", &place))?;
            }
        }
        Ok(())
    }

    fn add_databases(&self) -> Result<()> {
        for (path, item) in &self.contents.items {
            let copy =
                self.downloads.copy(path).filter(|_| !self.downloads.damage.contains_key(path));
            let (Item::Database(_, _, entry), Some(copy)) = (item, copy) else { continue };
            let place = self.place(path);
            fs::rename(copy, &place).map_err(cannot("make", &place))?;
            if let Some(entry) = entry {
                self.set_xattrs(entry, &place)?;
                set_permissions(entry.permissions, &place)
                    .map_err(cannot("set the owner and the mode of", &place))?;
            }
        }
        Ok(())
    }

    fn finish(&self, to: &Path, replaces: bool) -> Result<()> {
        let Contents { items, root, .. } = self.contents;
        // A read-only directory can be neither filled nor moved. So modes are set last, and the root's after its rename.
        for (path, item) in items.iter().rev().filter(|(path, _)| *path != root) {
            finish_directory(item, &self.place(path))?;
        }
        for suffix in JOURNALS.into_iter().chain([""]) {
            let from = beside(&self.top, suffix);
            if from.symlink_metadata().is_ok() {
                give_name(&from, &beside(to, suffix), replaces)?;
            }
        }
        finish_directory(items.get(root).unwrap_or(&Item::ImpliedDirectory), to)
    }
}

fn give_name(from: &Path, to: &Path, replaces: bool) -> Result<()> {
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
