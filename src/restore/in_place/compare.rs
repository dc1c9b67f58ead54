//! Finds the files and databases on the mount that differ from the backup.
//!
//! A file counts as unchanged only after all of it was read, because its size and times do not show a lost block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Advice, fadvise};

use super::mount::Mount;
use crate::contents::{Contents, Item, JOURNALS};
use crate::downloads::has_data;
use crate::error::Result;
use crate::progress::Progress;
use crate::source::{Source, unless_damaged};
use litefs_py_backup::read_block;
use litefs_py_blocks::Content;
use litefs_py_files::Entry;
use litefs_py_store::beside;

pub struct Comparison<'a> {
    source: &'a Source,
    contents: &'a Contents,
    /// Whether a file had the right content, by its path, its inode and its ctime.
    known: BTreeMap<(&'a Path, u64, i64), bool>,
}

fn ctime_ns(found: &Metadata) -> i64 {
    found.ctime() * 1_000_000_000 + found.ctime_nsec()
}

impl<'a> Comparison<'a> {
    pub fn new(source: &'a Source, contents: &'a Contents) -> Self {
        Self { source, contents, known: BTreeMap::new() }
    }

    /// The paths that have to be written. A later call reads only the files that have changed meanwhile.
    pub fn changed(&mut self, mount: &Mount) -> Result<BTreeSet<&'a Path>> {
        let contents = self.contents;
        let mut changed = BTreeSet::new();
        for (path, item) in contents.items.iter().filter(|(path, _)| !mount.is_left(contents, path))
        {
            let present = mount.databases.get(path);
            match item {
                Item::Database(_, plan, _)
                    if !contents.is_directory()
                        || present.is_none_or(|at| at.checksum != plan.position.checksum) =>
                {
                    changed.insert(path.as_path());
                }
                // SQLite has used the file since, so it is restored together with its journals.
                Item::Entry(entry) if present.is_some() && !entry.is_directory() => {
                    let group = JOURNALS.into_iter().chain([""]).map(|suffix| beside(path, suffix));
                    let group = group.filter_map(|path| contents.items.get_key_value(&path));
                    changed.extend(group.map(|(path, _)| path.as_path()));
                }
                _ => {}
            }
        }
        let files = contents.files();
        let progress =
            self.source.progress("comparing", files.iter().map(|(entry, _)| entry.size).sum());
        for (entry, mut names) in files {
            names.retain(|path| !mount.is_left(contents, path));
            if names.iter().any(|path| changed.contains(path))
                || !self.is_unchanged(mount, entry, &names, &progress)?
            {
                changed.extend(names);
            }
            progress.add(entry.size);
        }
        Ok(changed)
    }

    fn is_unchanged(
        &mut self,
        mount: &Mount,
        entry: &Entry,
        names: &[&'a Path],
        progress: &Progress,
    ) -> Result<bool> {
        let Some(found) = names.first().and_then(|path| mount.found(path)) else {
            return Ok(false);
        };
        let is_same =
            |path: &&Path| mount.found(path).is_some_and(|other| other.ino() == found.ino());
        // A link to a name outside the restored path stays only if the file needs no change at all.
        let has_right_names = found.nlink() == names.len() as u64
            || (found.nlink() == u64::from(entry.hard_links) + 1
                && ctime_ns(&found) == entry.ctime_ns);
        let is_alike = found.mode() & libc::S_IFMT == entry.kind() && found.len() == entry.size;
        if !(is_alike && has_right_names && names[1..].iter().all(is_same)) {
            return Ok(false);
        }
        let key = (names[0], found.ino(), ctime_ns(&found));
        if let Some(is_equal) = self.known.get(&key) {
            return Ok(*is_equal);
        }
        let is_equal = self.has_content(entry, &mount.place(names[0]), progress)?;
        self.known.insert(key, is_equal);
        Ok(is_equal)
    }

    fn has_content(&self, entry: &Entry, place: &Path, progress: &Progress) -> Result<bool> {
        let tree = self.contents.tree_copy()?;
        if !entry.is_file() {
            let target = tree.link_target(entry)?;
            return Ok(
                fs::read_link(place).is_ok_and(|found| found.as_os_str() == target.as_os_str())
            );
        }
        let Ok(file) = File::open(place) else { return Ok(false) };
        // Best effort: the kernel may still have pages of a block that the nodes have lost.
        let _ = fadvise(&file, 0, None, Advice::DontNeed);
        let mut end = 0;
        let mut recent = None::<Content>;
        for extent in tree.extents(entry)? {
            let Ok(bytes) = extent.read_from(&file) else { return Ok(false) };
            let is_equal = match (extent.proves(&bytes), extent.block) {
                (Some(is_equal), _) => is_equal,
                (None, None) => tree.read(&extent)? == bytes,
                (None, Some(block)) => {
                    if recent.as_ref().is_none_or(|content| content.sha256 != block.sha256) {
                        recent = unless_damaged(read_block(&self.source.target, &block))?.ok();
                    }
                    recent.as_ref().is_some_and(|content| extent.cut_from(content) == bytes)
                }
            };
            if !is_equal || has_data(&file, end..extent.offset) {
                return Ok(false);
            }
            end = extent.end();
            progress.show_ahead(end);
        }
        Ok(!has_data(&file, end..entry.size))
    }
}
