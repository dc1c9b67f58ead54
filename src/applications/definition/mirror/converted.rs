//! Handles the large SQLite databases of a [`Mirror`], which copies a directory in repeated *passes* while that is in use.
//!
//! A file that is copied to the replicated mount is an ordinary file at first. The mount *converts* it into a replicated
//! database when SQLite first opens it, which is slow and would delay the application's start. So [`Mirror::convert`]
//! has that done in advance. Later passes then update the database page by page, through a [`DatabaseCopy`].
//!
//! The mirror's `from` is the original, and `to` is the copy. An [`Entry`] is the state of one file of the original as
//! a pass has found it: its metadata, and the hashes of the blocks that were copied. It is *settled* if any later
//! change is certain to show in its timestamps. Only then may a pass skip the file.
//!
//! The mirror keeps a database in one of two maps, by its relative path:
//!
//! 1. At first, it is in `copied`, like any ordinary file. [`Mirror::large_databases`] picks the candidates there.
//! 2. [`Mirror::convert`] moves it to `converted`, and each pass calls [`Mirror::update_converted`] for it.
//! 3. If such an update fails, the copy is removed, and the pass copies the database as an ordinary file again.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use super::{Entry, Mirror, Progress};
use crate::definition::database_copy::{DatabaseCopy, SUFFIXES, is_large_database};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tree::{join, remove_all};
use litefs_py_store::beside;

/// A database that the mount has converted.
pub(super) struct Converted {
    pub copy: DatabaseCopy,
    /// The original and the files beside it, as the previous pass has found them.
    pub files: Vec<Entry>,
}

/// The paths of a database and of SQLite's files beside it, beginning with the database itself.
fn files_of(database: &Path) -> impl Iterator<Item = PathBuf> {
    [""].into_iter().chain(SUFFIXES).map(|suffix| beside(database, suffix))
}

/// Whether the database exists, and all its files are regular files without further hard links.
fn has_regular_files(entries: &BTreeMap<PathBuf, Entry>, database: &Path) -> bool {
    let mut files = files_of(database).filter_map(|relative| entries.get(&relative));
    entries.contains_key(database)
        && files.all(|entry| entry.metadata.is_file() && entry.metadata.nlink() == 1)
}

impl Mirror {
    /// The relative paths of the databases that are worth converting in advance, because the mount would take long for
    /// them.
    pub fn large_databases(&self) -> Vec<PathBuf> {
        let is_large = |(relative, entry): &(&PathBuf, &Entry)| {
            let from = join(&self.from, relative);
            // The relative path is empty if the original is this one file. That is not converted.
            relative.file_name().is_some()
                && is_large_database(&from, &entry.metadata)
                && has_regular_files(&self.copied, relative)
                && DatabaseCopy::is_possible(&from)
        };
        self.copied.iter().filter(is_large).map(|(relative, _)| relative.clone()).collect()
    }

    /// Converts the copy of one of the [`Self::large_databases`]. If the mount refuses, the copy stays an ordinary
    /// file. In both cases, it needs another pass.
    pub fn convert(&mut self, relative: &Path, progress: Progress<'_>) -> Result<(), GuardError> {
        // The converted database will include the commits of the WAL, so remove the copies of SQLite's files beside it.
        for side_file in files_of(relative).skip(1) {
            if self.copied.remove(&side_file).is_some() {
                let path = join(&self.to, &side_file);
                remove_all(&path).map_err(failed("remove", &path))?;
            }
        }
        // That changes the modification time of the copy's directory, so the next pass has to set it again.
        if let Some(directory) = relative.parent().and_then(|parent| self.copied.get_mut(parent)) {
            directory.is_settled = false;
        }
        let Some(mut file) = self.copied.remove(relative) else { return Ok(()) };
        let from = join(&self.from, relative);
        progress(&format!("converting {}", from.display()), 0, file.metadata.len());
        match DatabaseCopy::convert(&from, &join(&self.to, relative), &file.block_hashes) {
            Ok(copy) => {
                self.converted.insert(relative.to_owned(), Converted { copy, files: Vec::new() });
            }
            Err(error) => {
                tracing::warn!(%error, "a database is converted only when it is first opened");
                file.is_settled = false;
                // The attempt may have changed the copy's header. Invert the hash of the first block, so that it does
                // not match, and the next pass copies that block again.
                if let Some(hash) = file.block_hashes.first_mut() {
                    *hash = !*hash;
                }
                self.copied.insert(relative.to_owned(), file);
            }
        }
        Ok(())
    }

    /// Updates the converted databases, and takes their files out of `listed`, the entries that this pass has found. A
    /// database that cannot be updated is removed from the copy. Its files stay listed, and are copied as ordinary ones.
    pub(super) fn update_converted(
        &mut self,
        listed: &mut BTreeMap<PathBuf, Entry>,
        progress: Progress<'_>,
    ) -> io::Result<()> {
        for (relative, mut database) in std::mem::take(&mut self.converted) {
            if self.update_database(&relative, &mut database, listed, progress)? {
                database.files =
                    files_of(&relative).filter_map(|file| listed.remove(&file)).collect();
                self.converted.insert(relative, database);
            } else {
                remove_all(&join(&self.to, &relative))?;
            }
        }
        Ok(())
    }

    /// Brings one converted database up to date. Returns whether its copy is still usable.
    fn update_database(
        &self,
        relative: &Path,
        Converted { copy, files: previous_files }: &mut Converted,
        listed: &BTreeMap<PathBuf, Entry>,
        progress: Progress<'_>,
    ) -> io::Result<bool> {
        if !has_regular_files(listed, relative) {
            return Ok(false);
        }
        let files: Vec<_> = files_of(relative).filter_map(|file| listed.get(&file)).collect();
        let metadata = &listed[relative].metadata;
        let shows_no_change = files.len() == previous_files.len()
            && previous_files
                .iter()
                .zip(&files)
                .all(|(previous, file)| previous.shows_no_change(file));
        // `is_exact` means that the previous pass has left the copy with the checksum of the original.
        let is_up_to_date = shows_no_change && copy.is_exact();
        let is_usable = is_up_to_date || self.write_changed_pages(copy, metadata, progress);
        if is_usable {
            self.copy_metadata(relative, metadata)?;
        }
        Ok(is_usable)
    }

    /// Writes the changed pages of a converted database. Returns whether the copy is still usable.
    fn write_changed_pages(
        &self,
        copy: &mut DatabaseCopy,
        metadata: &Metadata,
        progress: Progress<'_>,
    ) -> bool {
        let done_bytes = AtomicU64::new(0);
        let advance = |bytes| {
            let done = done_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
            progress(&self.label, done.min(metadata.len()), metadata.len());
        };
        let warn = |error: &_| tracing::warn!(%error, "a database is copied again");
        copy.copy_changes(&self.hasher, &advance).inspect_err(warn).is_ok()
    }
}
