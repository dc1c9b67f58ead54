//! Compares the live replicated mount with a state in the backup, so that a restore in place writes only what differs.
//!
//! [`Contents`] is the state in the backup. Its directories and ordinary files come from the *tree*, the database in
//! which the cluster stores them. There, each file has an [`Entry`] with its metadata, and a list of *extents* with its
//! data. An extent lies either in the tree, or in a *block*, a separate object with a SHA-256.
//!
//! [`Comparison`] finds the paths that have to be written. A database is compared by its checksum. A file counts as
//! unchanged only after all of it was read, because its size and times do not show that the cluster has lost one of its
//! blocks. [`ExtraFiles`] finds the opposite: what the mount has, and the backup's state lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Advice, fadvise};

use super::mount::Mount;
use crate::contents::{Contents, Item, JOURNALS};
use crate::downloads::has_data;
use crate::error::{Damage, Result, cannot};
use crate::source::{Progress, Source, unless_damaged};
use crate::workspace::remove;
use litefs_py_backup::read_block;
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;
use litefs_py_blocks::Content;
use litefs_py_files::Entry;
use litefs_py_store::beside;

/// Finds the paths of the backup's state that are missing or different on the mount. A restore asks it several times.
pub struct Comparison<'a> {
    source: &'a Source,
    contents: &'a Contents,
    /// Caches whether the content of a file was equal to the backup's.
    is_equal_cache: BTreeMap<FileVersion<'a>, bool>,
}

/// Identifies a file on the mount until its next change.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FileVersion<'a> {
    path: &'a Path,
    inode: u64,
    ctime_ns: i64,
}

fn ctime_ns(found: &Metadata) -> i64 {
    found.ctime() * 1_000_000_000 + found.ctime_nsec()
}

impl<'a> Comparison<'a> {
    pub fn new(source: &'a Source, contents: &'a Contents) -> Self {
        Self { source, contents, is_equal_cache: BTreeMap::new() }
    }

    /// Returns the databases and files that have to be written, apart from databases that are excluded from the backup. A
    /// later call reads only the files that have changed meanwhile.
    pub fn changed(&mut self, mount: &Mount) -> Result<BTreeSet<&'a Path>> {
        let contents = self.contents;
        let mut changed = BTreeSet::new();
        for (path, item) in
            contents.items.iter().filter(|(path, _)| !mount.is_left_alone(contents, path))
        {
            let present = mount.databases.get(path);
            match item {
                // A database that is restored by itself is always written.
                Item::Database(_, plan, _)
                    if !contents.is_directory()
                        || present.is_none_or(|at| at.checksum != plan.position.checksum) =>
                {
                    changed.insert(path.as_path());
                }
                // The backup has an ordinary file here, which SQLite has opened since, so that it has become a replicated
                // database. It is restored together with its journals.
                Item::Entry(entry) if present.is_some() && !entry.is_directory() => {
                    let group = JOURNALS.into_iter().chain([""]).map(|suffix| beside(path, suffix));
                    let group = group.filter_map(|path| contents.items.get_key_value(&path));
                    changed.extend(group.map(|(path, _)| path.as_path()));
                }
                _ => {}
            }
        }
        // The hard links of a file are restored all together, or not at all.
        let files = contents.files();
        let progress =
            self.source.progress("comparing", files.iter().map(|(entry, _)| entry.size).sum());
        for (entry, mut names) in files {
            names.retain(|path| !mount.is_left_alone(contents, path));
            if names.iter().any(|path| changed.contains(path))
                || !self.is_unchanged(mount, entry, &names, &progress)?
            {
                changed.extend(names);
            }
            progress.add(entry.size);
        }
        Ok(changed)
    }

    /// Whether the mount has this file or symbolic link at all of `names`, as hard links of one inode with the right
    /// content.
    fn is_unchanged(
        &mut self,
        mount: &Mount,
        entry: &Entry,
        names: &[&'a Path],
        progress: &Progress,
    ) -> Result<bool> {
        let Some(found) = names.first().and_then(|path| mount.metadata(path)) else {
            return Ok(false);
        };
        let is_same =
            |path: &&Path| mount.metadata(path).is_some_and(|other| other.ino() == found.ino());
        // Usually the file has exactly these names. It may have links outside the restored path only if it has as many
        // as in the backup, and has not changed at all since.
        let has_right_names = found.nlink() == names.len() as u64
            || (found.nlink() == u64::from(entry.hard_links) + 1
                && ctime_ns(&found) == entry.ctime_ns);
        let has_same_kind_and_size =
            found.mode() & libc::S_IFMT == entry.kind() && found.len() == entry.size;
        if !(has_same_kind_and_size && has_right_names && names[1..].iter().all(is_same)) {
            return Ok(false);
        }
        let key = FileVersion { path: names[0], inode: found.ino(), ctime_ns: ctime_ns(&found) };
        if let Some(is_equal) = self.is_equal_cache.get(&key) {
            return Ok(*is_equal);
        }
        let is_equal = self.has_content(entry, &mount.absolute_path(names[0]), progress)?;
        self.is_equal_cache.insert(key, is_equal);
        Ok(is_equal)
    }

    /// Whether the file at `place` has the data and the holes of `entry`, or the link has its target. An unreadable file
    /// counts as different.
    fn has_content(&self, entry: &Entry, place: &Path, progress: &Progress) -> Result<bool> {
        let tree = self.contents.tree_copy()?;
        if !entry.is_file() {
            let target = tree.link_target(entry)?;
            return Ok(
                fs::read_link(place).is_ok_and(|found| found.as_os_str() == target.as_os_str())
            );
        }
        let Ok(file) = File::open(place) else { return Ok(false) };
        // The page cache may still have the data of a block that the nodes have lost, so it is dropped, as far as
        // possible.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
        let mut end = 0;
        let mut last_block = None::<Content>;
        for extent in tree.extents(entry)? {
            let Ok(bytes) = extent.read_from(&file) else { return Ok(false) };
            let is_equal = match (extent.matches_block_hash(&bytes), extent.block) {
                // The extent is exactly one block, whose hash decides.
                (Some(is_equal), _) => is_equal,
                // The extent is stored in the tree.
                (None, None) => tree.read(&extent)? == bytes,
                // The extent is a part of a block, which has to be downloaded. The next extent may be in the same one.
                (None, Some(block)) => {
                    if last_block.as_ref().is_none_or(|content| content.sha256 != block.sha256) {
                        last_block = unless_damaged(read_block(&self.source.target, &block))?.ok();
                    }
                    last_block.as_ref().is_some_and(|content| extent.cut_from(content) == bytes)
                }
            };
            // The range between two extents has to be a hole.
            if !is_equal || has_data(&file, end..extent.offset) {
                return Ok(false);
            }
            end = extent.end();
            progress.show_ahead(end);
        }
        Ok(!has_data(&file, end..entry.size))
    }
}

/// Names in the top directory that belong to the mount itself.
const OWN_NAMES: [&str; 3] = [".primary", ".lag", "lost+found"];

/// What [`ExtraFiles::visit`] does with the files that it finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtraFileAction {
    Keep,
    Remove,
}

/// Finds the files and databases that the mount has and the restored state lacks, because they were created later.
pub struct ExtraFiles<'a> {
    pub contents: &'a Contents,
    pub mount: &'a Mount,
    /// The paths whose backup is damaged. Whatever the mount has there stays.
    pub skipped: &'a Damage,
}

impl ExtraFiles<'_> {
    /// Returns the extra files and databases in this directory and below it. If it removes them, it also removes the
    /// extra directories that become empty.
    pub fn visit(&self, directory: &Path, action: ExtraFileAction) -> Result<Vec<PathBuf>> {
        let failed = |error: io::Error| cannot("read", &self.mount.absolute_path(directory))(error);
        let listed: io::Result<Vec<_>> =
            fs::read_dir(self.mount.absolute_path(directory)).map_err(failed)?.collect();
        let mut paths = Vec::new();
        for found in listed.map_err(failed)? {
            let path = directory.join(found.file_name());
            let kind = found.file_type().map_err(failed)?;
            if self.skipped.contains_key(&path)
                || self.is_companion(&path)
                || OWN_NAMES.iter().any(|name| path == Path::new(name))
                // A running application needs its stored definition, however new that is.
                || path.starts_with(DEFINITIONS_DIRECTORY)
            {
                continue;
            }
            if kind.is_dir() {
                paths.extend(self.visit(&path, action)?);
            }
            // The backup has no sockets and pipes, and may have no ordinary files at all.
            let has_backup = if self.mount.databases.contains_key(&path) {
                !self.mount.is_excluded(self.contents, &path)
            } else {
                self.contents.tree.is_some()
                    && (kind.is_dir() || kind.is_file() || kind.is_symlink())
            };
            // An empty file whose name `backup.exclude` covers is never among the items, so it may have existed then.
            let may_have_been = self.contents.was_excluded(&path)
                && found.metadata().is_ok_and(|file| file.is_file() && file.len() == 0);
            if !has_backup || may_have_been || self.contents.items.contains_key(&path) {
                continue;
            }
            if !kind.is_dir() {
                paths.push(path);
            }
            if action == ExtraFileAction::Remove {
                let place = found.path();
                match if kind.is_dir() { fs::remove_dir(&place) } else { remove(&place) } {
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => removed.map_err(cannot("remove", &place))?,
                }
            }
        }
        Ok(paths)
    }

    /// Whether this is one of the files that the mount shows beside a database, such as its WAL.
    fn is_companion(&self, path: &Path) -> bool {
        let is_database = |path: &Path| {
            self.mount.databases.contains_key(path)
                || self.skipped.contains_key(path)
                || matches!(self.contents.items.get(path), Some(Item::Database(..)))
        };
        let base = |suffix| path.to_str()?.strip_suffix(suffix).map(Path::new);
        JOURNALS.into_iter().chain(["-shm", "-pos"]).filter_map(base).any(is_database)
    }
}
