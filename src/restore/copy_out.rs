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

use super::contents::{Contents, Item};
use super::downloads::{Downloads, sync};
use super::error::{RestoreError, Result, cannot};
use super::outcome::Outcome;
use super::progress::Progress;
use super::source::Source;
use super::sqlite_files::{JOURNAL_AND_FILE_SUFFIXES, journal_suffix};
use super::workspace::{Workspace, remove};
use litefs_py_base::durable;
use litefs_py_files::{Entry, set_attributes, set_permissions, set_xattrs};
use litefs_py_store::beside;

/// Restores `contents` to the path `to`. `workspace` is the temporary directory, and has to be on the same file system.
/// `force` replaces an existing file, but never a directory that has entries.
///
/// For a file, the caller has checked that no journal of another database lies beside `to`.
pub fn copy_out(
    source: &Source,
    contents: &Contents,
    workspace: &Workspace,
    to: &Path,
    force: bool,
) -> Result<Outcome> {
    let is_empty = || fs::read_dir(to).is_ok_and(|mut names| names.next().is_none());
    if contents.is_directory() && to.symlink_metadata().is_ok() && !is_empty() {
        return Err(RestoreError::NotEmpty(to.to_owned()));
    }
    let directory = workspace.path().join("result");
    remove(&directory)
        .and_then(|()| fs::create_dir(&directory))
        .map_err(cannot("make", &directory))?;

    // Large files consist of *blocks*, which are separate objects in the backup. A file without any lies wholly in the
    // tree. It needs no download, but room on the disk.
    let mut small_file_bytes = 0;
    for (entry, _) in contents.files() {
        let extents = contents.tree_copy()?.extents(entry)?;
        if extents.iter().all(|extent| extent.block.is_none()) {
            small_file_bytes += extents.iter().map(|extent| extent.len).sum::<u64>();
        }
    }

    // Download the databases and the large files.
    let mut downloads = Downloads::new(source, contents, workspace);
    let every_path = |_: &Path| true;
    downloads.fetch(every_path, small_file_bytes)?;
    downloads.sync()?;

    // Assemble the result, and rename it. A directory may always replace `to`, which was found empty above if it exists.
    let assembly =
        Assembly { contents, downloads: &downloads, staged_result: directory.join("copy") };
    assembly.make_directories()?;
    assembly.add_files(&source.progress("writing", small_file_bytes))?;
    assembly.add_databases()?;
    let may_replace = force || contents.is_directory();
    assembly.finish(to, may_replace)?;
    Ok(Outcome {
        resumed_bytes: downloads.resumed_bytes,
        skipped: downloads.skipped,
        ..Outcome::default()
    })
}

/// Puts the result together under a temporary name.
struct Assembly<'a> {
    contents: &'a Contents,
    downloads: &'a Downloads<'a>,
    /// The temporary name of the restored file or directory.
    staged_result: PathBuf,
}

impl Assembly<'_> {
    /// Where a path of the mount goes in the temporary result.
    ///
    /// `contents.root` is the path that is restored. If that is a SQLite file, its WAL and its rollback journal are
    /// restored beside it. They are the only paths that are not at or below the root.
    fn destination(&self, path: &Path) -> PathBuf {
        match path.strip_prefix(&self.contents.root) {
            Ok(relative) => self.staged_result.iter().chain(relative).collect(),
            Err(_) => beside(&self.staged_result, journal_suffix(path)),
        }
    }

    fn set_xattrs(&self, entry: &Entry, destination: &Path) -> Result<()> {
        set_xattrs(self.contents.tree_copy()?, entry, destination)
            .map_err(cannot("set the extended attributes of", destination))
    }

    /// Creates the directories, at first as private ones. [`Self::finish`] gives them their modes.
    fn make_directories(&self) -> Result<()> {
        // An empty root is the top of the mount, which is not among the items.
        if self.contents.root.as_os_str().is_empty() {
            DirBuilder::new()
                .mode(0o700)
                .create(&self.staged_result)
                .map_err(cannot("make", &self.staged_result))?;
        }
        for (path, item) in self.contents.items.iter().filter(|(_, item)| item.is_directory()) {
            let destination = self.destination(path);
            DirBuilder::new()
                .mode(0o700)
                .create(&destination)
                .map_err(cannot("make", &destination))?;
            if let Some(entry) = item.entry() {
                self.set_xattrs(entry, &destination)?;
            }
        }
        Ok(())
    }

    /// Writes the ordinary files and symbolic links, with their hard links and attributes.
    fn add_files(&self, progress: &Progress) -> Result<()> {
        // `names` are the hard links of one file, at least one, which share a download.
        let mut files = self.contents.files();
        // The small files are written first, which is slow, and the downloaded ones are moved last. If the writing is
        // interrupted, a repeated restore still finds its downloads.
        files.sort_by_key(|(_, names)| self.downloads.local_copy(names[0]).is_some());
        for (entry, mut names) in files {
            names.retain(|path| !self.downloads.skipped.contains_key(*path));
            let Some((path, other_names)) = names.split_first() else { continue };

            // Create the file under its first name: from its download, or else from the tree.
            let first = self.destination(path);
            match self.downloads.local_copy(path) {
                Some(copy) => fs::rename(copy, &first).map_err(cannot("make", &first))?,
                None => self.downloads.create_file(path, entry, &first, progress)?,
            }

            // Link the other names to it. If the file system has no hard links, each gets a file or symbolic link of
            // its own.
            for other in other_names.iter().map(|path| self.destination(path)) {
                match fs::hard_link(&first, &other) {
                    Ok(()) => {}
                    Err(_) if entry.is_file() => {
                        fs::copy(&first, &other).map_err(cannot("write", &other))?;
                        sync(&other)?;
                    }
                    Err(_) => self.downloads.create_file(path, entry, &other, progress)?,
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
            let (Item::Database(_name, _plan, entry), Some(copy)) =
                (item, self.downloads.local_copy(path))
            else {
                continue;
            };
            if self.downloads.skipped.contains_key(path) {
                continue;
            }
            let destination = self.destination(path);
            fs::rename(copy, &destination).map_err(cannot("make", &destination))?;
            // The tree may have an entry for the database, with its owner and mode.
            if let Some(entry) = entry {
                self.set_xattrs(entry, &destination)?;
                set_permissions(entry.permissions, &destination)
                    .map_err(cannot("set the owner and the mode of", &destination))?;
            }
        }
        Ok(())
    }

    /// Syncs the directories, sets their attributes, and renames the result to `to`.
    fn finish(&self, to: &Path, may_replace: bool) -> Result<()> {
        let Contents { items, root, .. } = self.contents;
        // A read-only directory can be neither filled nor moved. So modes are set last, from the deepest directory
        // upwards, and the root's only after its rename.
        for (path, item) in items.iter().rev().filter(|(path, _)| *path != root) {
            finish_directory(item, &self.destination(path))?;
        }
        // Rename the journals beside the result, if there are any, and last, with the empty suffix, the result itself.
        for suffix in JOURNAL_AND_FILE_SUFFIXES {
            let from = beside(&self.staged_result, suffix);
            if from.symlink_metadata().is_ok() {
                rename_into_place(&from, &beside(to, suffix), may_replace)?;
            }
        }
        finish_directory(items.get(root).unwrap_or(&Item::ImpliedDirectory), to)
    }
}

/// Renames a file or a directory durably. Without `may_replace`, an existing `to` is an error.
fn rename_into_place(from: &Path, to: &Path, may_replace: bool) -> Result<()> {
    let flags = if may_replace { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
    let renamed = match renameat_with(CWD, from, CWD, to, flags) {
        Err(Errno::EXIST) => return Err(RestoreError::Taken(to.to_owned())),
        // This file system does not support `RENAME_NOREPLACE` (rename(2)).
        Err(Errno::INVAL) if !to.exists() => fs::rename(from, to),
        renamed => renamed.map_err(io::Error::from),
    };
    renamed.and_then(|()| durable::sync_parent(to)).map_err(cannot("make", to))
}

/// Syncs a directory, and sets its owner, mode and times. For any other item this does nothing.
fn finish_directory(item: &Item, path: &Path) -> Result<()> {
    if !item.is_directory() {
        return Ok(());
    }
    sync(path)?;
    let Some(entry) = item.entry() else { return Ok(()) };
    set_attributes(entry, path).map_err(cannot("write", path))
}
