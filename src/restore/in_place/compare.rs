//! Compares the live replicated mount with a state in the backup, so that a restore in place writes only what differs.
//!
//! [`Contents`] is the state in the backup. Its directories and ordinary files come from the *tree*, the database in
//! which the cluster stores them. There, each file has an [`Entry`] with its metadata, and a list of *extents* with its
//! data. An extent lies either in the tree, or in a *block*, a separate object with a SHA-256.
//!
//! [`Comparison`] finds the paths that have to be written. A database is compared by its checksum. A file counts as
//! unchanged only after all of it was read: if the cluster has lost one of its blocks, the file is unreadable, but its
//! size and times are still right.
//!
//! A database that the setting `backup.exclude` covers has no backup. So it is neither overwritten nor removed, unless
//! the user restores exactly that path.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use super::mount::Mount;
use crate::contents::{Contents, Item};
use crate::downloads::has_data;
use crate::error::Result;
use crate::progress::Progress;
use crate::source::{Fetched, Source, split_off_damage};
use crate::sqlite_files::JOURNAL_AND_FILE_SUFFIXES;
use litefs_py_backup::read_block;
use litefs_py_blocks::{Block, Content};
use litefs_py_files::Entry;
use litefs_py_store::beside;

/// Finds the paths of the backup's state that are missing or different on the mount. A restore asks it several times.
pub struct Comparison<'a> {
    /// The opened backup, from which blocks are downloaded.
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

fn ctime_ns(metadata: &Metadata) -> i64 {
    metadata.ctime() * 1_000_000_000 + metadata.ctime_nsec()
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

        // Compare the paths that are databases, in the backup or on the mount.
        for (path, item) in &contents.items {
            if mount.is_protected_by_exclude(contents, path) {
                continue;
            }
            // The position of the mount's database at this path, if it has one.
            let live_position = mount.databases.get(path);
            match item {
                Item::Database(_, plan, _) => {
                    // `plan.position` has the checksum of the database in the backup. A database that the user has named
                    // by itself is written even if it is equal. One in a directory is written only if it differs.
                    let is_restored_alone = !contents.is_directory();
                    let differs =
                        live_position.is_none_or(|live| live.checksum != plan.position.checksum);
                    if is_restored_alone || differs {
                        changed.insert(path.as_path());
                    }
                }
                // The backup has an ordinary file here. SQLite has opened it since, which has made it a replicated
                // database. The file is restored together with its WAL and its rollback journal, if the backup has them.
                Item::Entry(entry) if live_position.is_some() && !entry.is_directory() => {
                    // The suffixes are `-wal`, `-journal`, and an empty one for the file itself.
                    for suffix in JOURNAL_AND_FILE_SUFFIXES {
                        if let Some((related, _)) =
                            contents.items.get_key_value(&beside(path, suffix))
                        {
                            changed.insert(related.as_path());
                        }
                    }
                }
                _ => {}
            }
        }

        // Compare the ordinary files. The hard links of a file are restored all together, or not at all.
        let files = contents.files();
        let progress =
            self.source.progress("comparing", files.iter().map(|(entry, _)| entry.size).sum());
        for (entry, mut names) in files {
            names.retain(|path| !mount.is_protected_by_exclude(contents, path));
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
        let Some(live) = names.first().and_then(|path| mount.metadata(path)) else {
            return Ok(false);
        };

        // Usually the file must have no links but `names`. Links outside the restored path are accepted only if the file
        // has as many as in the backup, and its ctime shows that none was added or removed since.
        let has_only_these_names = live.nlink() == names.len() as u64;
        // `extra_names` counts the hard links after the first.
        let has_links_of_backup =
            live.nlink() == u64::from(entry.extra_names) + 1 && ctime_ns(&live) == entry.ctime_ns;
        let has_right_links = has_only_these_names || has_links_of_backup;
        let has_same_kind_and_size =
            live.mode() & libc::S_IFMT == entry.kind() && live.len() == entry.size;
        let is_same_inode =
            |path: &&Path| mount.metadata(path).is_some_and(|other| other.ino() == live.ino());
        if !(has_same_kind_and_size && has_right_links && names[1..].iter().all(is_same_inode)) {
            return Ok(false);
        }

        // Only now is the content read, and only once for each version of the file.
        let key = FileVersion { path: names[0], inode: live.ino(), ctime_ns: ctime_ns(&live) };
        if let Some(is_equal) = self.is_equal_cache.get(&key) {
            return Ok(*is_equal);
        }
        let is_equal = self.has_same_data(entry, &mount.absolute_path(names[0]), progress)?;
        self.is_equal_cache.insert(key, is_equal);
        Ok(is_equal)
    }

    /// Whether the file at the absolute path `live_path` has the data and the holes of `entry`, or the symbolic link
    /// there has its target. An unreadable file counts as different.
    fn has_same_data(&self, entry: &Entry, live_path: &Path, progress: &Progress) -> Result<bool> {
        let tree = self.contents.tree_copy()?;
        if !entry.is_file() {
            let target = tree.link_target(entry)?;
            return Ok(fs::read_link(live_path)
                .is_ok_and(|live_target| live_target.as_os_str() == target.as_os_str()));
        }
        let Ok(file) = File::open(live_path) else { return Ok(false) };
        // The page cache may still have the data of a block that the nodes have lost, which would hide the loss. So the
        // file's cache is dropped, as far as possible.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
        let mut compared_up_to = 0;
        let mut last_block = None::<Content>;
        for extent in tree.extents(entry)? {
            let Ok(bytes) = extent.read_from(&file) else { return Ok(false) };
            let is_equal = match (extent.matches_block_hash(&bytes), extent.block) {
                // The extent is exactly one block, whose hash decides.
                (Some(is_equal), _) => is_equal,
                // The extent is stored in the tree.
                (None, None) => tree.read(&extent)? == bytes,
                // The extent is a part of a block. If the backup's block is damaged, the file counts as different.
                (None, Some(block)) => {
                    self.download_unless_cached(&block, &mut last_block)?;
                    last_block.as_ref().is_some_and(|content| extent.cut_from(content) == bytes)
                }
            };
            // The range between two extents has to be a hole.
            if !is_equal || has_data(&file, compared_up_to..extent.offset) {
                return Ok(false);
            }
            compared_up_to = extent.end();
            // The caller adds the file to the progress when it is done. Until then, this shows how far it has come.
            progress.show_ahead(compared_up_to);
        }
        // The rest of the file has to be a hole too.
        Ok(!has_data(&file, compared_up_to..entry.size))
    }

    /// Puts the block into `cache`, or `None` if it is damaged. Consecutive extents often lie in the same block.
    fn download_unless_cached(&self, block: &Block, cache: &mut Option<Content>) -> Result<()> {
        if cache.as_ref().is_none_or(|content| content.sha256 != block.sha256) {
            *cache = match split_off_damage(read_block(&self.source.target, block))? {
                Fetched::Intact(content) => Some(content),
                Fetched::Damaged(_) => None,
            };
        }
        Ok(())
    }
}
