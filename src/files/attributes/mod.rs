//! Answers `stat` for the files and directories of the mount.
//!
//! The attributes are stored in an [`Entry`], a row of the *tree*, which is the replicated SQLite database of all
//! directories and ordinary files. An open file also has a *draft*: what programs on this node have written and not
//! yet *published* (committed to a quorum). [`Attributes`] combines the two, so that a writer sees its own size and
//! time. A [`FileInstance`] is the kernel's inode for one version of a file, and each has its own draft.
//!
//! The submodules set attributes ([`change`]), and treat two special cases: the permissions of the mount's [`root`]
//! directory, and the modification time of a SQLite database ([`database_mtime`]).

mod change;
mod database_mtime;
mod root;

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::context::Context;
use super::error::{FileError, Result};
use super::instance::FileInstance;
use super::open::{Change, Draft};
use super::tables::{Entry, FileId, HOLE, PIECE_BYTES, Permissions, PieceId, ROOT};
pub use database_mtime::{database_mtime_ns, is_mtime_pinned, pin_mtime};
use root::is_root_with_default_permissions;

/// The `parent` of an entry that is in no directory, which makes [`Entry::is_removed`] true.
const NO_PARENT: FileId = 0;

/// The attributes that `stat` reports for one entry.
pub struct Stat {
    pub entry: Entry,
    /// The link count (`st_nlink`).
    pub links: u32,
    /// The size without the holes.
    pub stored_bytes: u64,
}

/// Returns the link count of an entry that is not a directory, or that was removed. The entry counts only the names
/// beyond its first.
fn link_count(entry: &Entry) -> u32 {
    if entry.is_removed() { 0 } else { 1 + entry.extra_names }
}

/// Returns the size of a file without its holes. `pieces` has one id for each 64 KiB of the file.
fn stored_bytes(size: u64, pieces: &[PieceId]) -> u64 {
    let stored = (0..).zip(pieces).filter(|(_, id)| **id != HOLE);
    stored
        .map(|(index, _): (u64, _)| size.saturating_sub(index * PIECE_BYTES).min(PIECE_BYTES))
        .sum()
}

/// Returns the attributes of an open file, from its draft and from its entry in the tree, if it has one.
fn stat_of_open(draft: &Draft, in_tree: Option<Entry>) -> Stat {
    let Entry { size, mtime_ns, version, .. } = draft.state.entry;
    let mut entry = match in_tree {
        // The draft is the tree's version, unchanged.
        Some(entry) if entry.version == version && draft.state.change == Change::None => entry,
        // The draft has writes, or is of another version than the tree has.
        Some(entry) => Entry {
            size,
            mtime_ns,
            ctime_ns: entry.ctime_ns.max(draft.state.edits.last_ns),
            ..entry
        },
        // The file was removed, or is from `O_TMPFILE`, so it has no links.
        None => Entry { parent: NO_PARENT, ..draft.state.entry.clone() },
    };
    entry.permissions = draft.state.new_permissions.unwrap_or(entry.permissions);
    let links = link_count(&entry);
    Stat { entry, links, stored_bytes: stored_bytes(size, &draft.pieces) }
}

/// Shows and changes the attributes of entries, together with those that their drafts have.
pub struct Attributes {
    context: Arc<Context>,
    link_counts: LinkCounts,
}

impl Attributes {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context), link_counts: LinkCounts::default() }
    }

    /// Returns the attributes of an instance, which is one version of a file as the kernel knows it.
    pub fn stat(&self, instance: FileInstance) -> Result<Stat> {
        self.stat_with_entry(instance, self.context.tree.entry(instance.file)?)
    }

    /// Like [`Self::stat`], for a caller that has read the tree's entry already.
    pub fn stat_with_entry(&self, instance: FileInstance, in_tree: Option<Entry>) -> Result<Stat> {
        match self.context.open_files.get(instance) {
            Ok(open) => Ok(stat_of_open(&open.draft.lock(), in_tree)),
            Err(_) => self.stat_of_closed(in_tree.ok_or(FileError::Errno(libc::ESTALE))?),
        }
    }

    /// Returns the attributes of an entry that has no draft, so that the tree has all of them.
    fn stat_of_closed(&self, mut entry: Entry) -> Result<Stat> {
        let mut links = link_count(&entry);
        let mut stored = entry.size;
        if entry.is_directory() && !entry.is_removed() {
            let count = || {
                self.context.tree.read(|tables| Ok(tables.entries().links_of_directory(entry.id)))
            };
            links = self.link_counts.get_or_count(&entry, count)?;
        } else if entry.is_file() && entry.size >= PIECE_BYTES {
            // Only a file of at least one whole piece is checked for holes.
            stored = stored_bytes(
                entry.size,
                &self.context.tree.read(|tables| tables.entries().pieces(entry.id))?,
            );
        }
        if is_root_with_default_permissions(&entry) {
            entry.permissions = self.context.tree.defaults.for_directory();
        }
        Ok(Stat { entry, links, stored_bytes: stored })
    }

    /// The mode that [`Self::stat`] would show for a file, at a fraction of its cost.
    pub fn mode(&self, instance: FileInstance) -> Result<u32> {
        let entry = self.context.tree.entry(instance.file)?;
        let (unpublished_chmod, in_draft) = match self.context.open_files.get(instance) {
            Ok(open) => {
                let state = &open.draft.lock().state;
                (state.new_permissions, Some(state.entry.permissions))
            }
            Err(_) => (None, None),
        };
        let in_tree = entry.map(|entry| entry.permissions);
        let permissions = unpublished_chmod.or(in_tree).or(in_draft);
        permissions.map(|permissions| permissions.mode).ok_or(FileError::Errno(libc::ESTALE))
    }

    /// Returns the permissions at `path`, or `None` if nothing is there or the tree cannot be read.
    pub fn permissions_at(&self, path: &str) -> Option<Permissions> {
        // The empty path is the root directory.
        if !path.is_empty() {
            return Some(self.context.tree.entry_at(path.as_bytes()).ok()??.permissions);
        }
        Some(match self.context.tree.entry(ROOT).ok()? {
            Some(root) if !is_root_with_default_permissions(&root) => root.permissions,
            _ => self.context.tree.defaults.for_directory(),
        })
    }
}

/// The maximum number of directories whose link count is cached.
const COUNTS_MAX: usize = 4096;

/// The link count of a directory, which is valid while the directory has this change time.
#[derive(Clone, Copy)]
struct LinkCount {
    ctime_ns: i64,
    links: u32,
}

/// A cache of the link counts of directories. Each walk of a path asks for the attributes of the directories on it,
/// and counting subdirectories takes a query.
#[derive(Default)]
struct LinkCounts(Mutex<BTreeMap<FileId, LinkCount>>);

impl LinkCounts {
    /// Returns the cached count, or calls `count` if the directory has changed since.
    fn get_or_count(&self, directory: &Entry, count: impl FnOnce() -> Result<u32>) -> Result<u32> {
        let known = self.0.lock().get(&directory.id).copied();
        if let Some(known) = known
            && known.ctime_ns == directory.ctime_ns
        {
            return Ok(known.links);
        }
        let links = count()?;
        let mut all = self.0.lock();
        if all.len() >= COUNTS_MAX {
            all.clear();
        }
        all.insert(directory.id, LinkCount { ctime_ns: directory.ctime_ns, links });
        Ok(links)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn holes_and_the_rest_of_the_last_piece_are_not_stored() {
        let size = 2 * PIECE_BYTES + 9;
        assert_eq!(stored_bytes(size, &[5, HOLE, 6]), PIECE_BYTES + 9);
        assert_eq!(stored_bytes(size, &[HOLE, 5, HOLE]), PIECE_BYTES);
    }

    #[test]
    fn a_removed_file_has_no_links() {
        let links = |parent| link_count(&Entry { parent, extra_names: 2, ..Entry::default() });
        assert_eq!([ROOT, 0].map(links), [3, 0]);
    }

    #[test]
    fn a_directory_is_counted_again_when_it_has_changed() {
        let counts = LinkCounts::default();
        let links = |ctime_ns, count| {
            counts
                .get_or_count(&Entry { id: 5, ctime_ns, ..Entry::default() }, || Ok(count))
                .unwrap()
        };
        assert_eq!([links(1, 2), links(1, 9), links(2, 3)], [2, 2, 3]);
    }
}
