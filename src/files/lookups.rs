//! Caches the most frequent reads of the tree in memory.
//!
//! The *tree* is the replicated SQLite database of all directories and ordinary files. The kernel asks for the same
//! names and attributes with each walk of a path, and each read of the tree is a SQLite transaction. So the methods of
//! [`Tree`] below keep their results in a [`LookupCache`], which is emptied whenever the tree's [`Revision`] changes.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::error::Result;
use super::tables::{Entry, FileId, PIECE_BYTES, PieceId, ROOT, Tables, join};
use super::tree::Tree;
use litefs_py_base::Position;

/// [`Tree::entry_with_pieces`] does not cache a larger file, because the result has an id for each piece (64 KiB) of
/// the content.
const CACHED_FILE_BYTES_MAX: u64 = 64 * PIECE_BYTES;

impl Tree {
    /// Returns the cached result for `key` in the map that `select_map` picks, or runs `read` and caches its result.
    fn read_cached<K: Ord, V: Clone>(
        &self,
        select_map: fn(&mut CachedLookups) -> &mut BTreeMap<K, V>,
        key: K,
        read: impl Fn(&Tables<'_>) -> Result<V>,
    ) -> Result<V> {
        self.lookups.get_or_read(self.revision(), select_map, key, || self.read(read))
    }

    /// Returns the entry with this id, even if it was removed a moment ago.
    pub fn entry(&self, id: FileId) -> Result<Option<Entry>> {
        self.read_cached(|lookups| &mut lookups.entries, id, |tables| tables.entries().get(id))
    }

    /// Returns the entry with this id, together with the ids of its pieces.
    pub fn entry_with_pieces(&self, id: FileId) -> Result<Option<EntryWithPieces>> {
        let read_if_at_most = |tables: &Tables<'_>, bytes_max| {
            let entry = tables.entries().get(id)?.filter(|entry| entry.size <= bytes_max);
            entry.map(|entry| Ok((entry, tables.entries().pieces(id)?))).transpose()
        };
        let read_if_small = |tables: &Tables<'_>| read_if_at_most(tables, CACHED_FILE_BYTES_MAX);
        match self.read_cached(|lookups| &mut lookups.entries_with_pieces, id, read_if_small)? {
            Some(version) => Ok(Some(version)),
            // The file is missing, or too large for the cache. Read it again, without the limit and the cache.
            None => self.read(|tables| read_if_at_most(tables, u64::MAX)),
        }
    }

    /// Returns the entry with this id, if it still has a name.
    pub fn get_unless_removed(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entry(id)?.filter(|entry| !entry.is_removed()))
    }

    /// Returns the entry of a name in a directory.
    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        let key = (parent, name.to_vec());
        let revision = self.revision();
        // If the name is a hard link, the query needs the entry of the linked file, which includes a count of all its
        // links. A cached entry saves that count, but is valid only if the tree has not changed during this call.
        let cached_entry = |file| {
            let entry = self.entry(file).ok().flatten()?;
            if self.revision() == revision { Some(entry) } else { None }
        };
        let read = |tables: &Tables<'_>| {
            let child = tables.entries().child_with_cache(parent, name, cached_entry)?;
            self.cache_for_open(tables, revision, child.as_ref())?;
            Ok(child)
        };
        self.read_cached(|lookups| &mut lookups.children, key, read)
    }

    /// Returns the row of each of these names in a directory, without following hard links.
    pub fn child_rows(&self, parent: FileId, names: &[&[u8]]) -> Result<Vec<Option<Entry>>> {
        let revision = self.revision();
        let read_row = |tables: &Tables<'_>, name| {
            let row = tables.entries().child_row(parent, name)?;
            self.cache_for_open(tables, revision, row.as_ref())?;
            Ok(row)
        };
        self.read(|tables| names.iter().map(|name| read_row(tables, name)).collect())
    }

    /// Caches the result of [`Self::entry_with_pieces`] for a file that was just found. Programs mostly open such a file
    /// next, and one more query here costs a fraction of another transaction then. `revision` is from before `tables`.
    fn cache_for_open(
        &self,
        tables: &Tables<'_>,
        revision: Revision,
        entry: Option<&Entry>,
    ) -> Result<()> {
        let Some(entry) = entry else { return Ok(()) };
        // Under the name of a hard link, the entry differs from the one that its id gives.
        let is_cacheable =
            entry.is_file() && entry.link_row.is_none() && entry.size <= CACHED_FILE_BYTES_MAX;
        // An outdated revision would push the results of the present one out of the cache.
        if is_cacheable && self.revision() == revision {
            let read = || Ok(Some((entry.clone(), tables.entries().pieces(entry.id)?)));
            self.lookups.get_or_read(
                revision,
                |all| &mut all.entries_with_pieces,
                entry.id,
                read,
            )?;
        }
        Ok(())
    }

    /// Like [`Self::path`], but it caches only the path of the directory, which all its files share.
    pub fn path_of(&self, entry: &Entry) -> Result<Vec<u8>> {
        Ok(join(&self.path(entry.parent)?, &entry.name))
    }

    /// Returns the path of an entry, relative to the mount. That of the root directory is empty.
    pub fn path(&self, id: FileId) -> Result<Vec<u8>> {
        if id == ROOT {
            return Ok(Vec::new());
        }
        self.read_cached(|lookups| &mut lookups.paths, id, |tables| tables.entries().path(id))
    }
}

/// Identifies the state of the tree that this node shows. Whatever was read from the tree stays valid as long as the
/// revision does not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revision {
    /// The position of the stored tree: its transaction number and checksum.
    position: Position,
    /// Some recent changes are not stored in the tree yet, and are laid over it in memory ([`crate::records`]). This
    /// counter rises whenever those change.
    generation: u64,
}

impl Revision {
    pub(crate) const fn new(position: Position, generation: u64) -> Self {
        Self { position, generation }
    }

    #[cfg(test)]
    pub(crate) const fn empty(generation: u64) -> Self {
        Self { position: Position::EMPTY, generation }
    }
}

/// A map of the cache is emptied when it has this many results.
const RESULTS_MAX: usize = 2048;

/// A file's entry, and its pieces in the same version.
pub type EntryWithPieces = (Entry, Vec<PieceId>);

/// The cached results, with one map for each kind of read.
#[derive(Default)]
pub struct CachedLookups {
    pub entries: BTreeMap<FileId, Option<Entry>>,
    pub entries_with_pieces: BTreeMap<FileId, Option<EntryWithPieces>>,
    pub children: BTreeMap<(FileId, Vec<u8>), Option<Entry>>,
    pub paths: BTreeMap<FileId, Vec<u8>>,
}

/// A cache of reads of the tree, which holds the results of one revision at a time.
#[derive(Default)]
pub struct LookupCache(Mutex<CacheState>);

#[derive(Default)]
struct CacheState {
    /// The results were read at this revision, or later.
    as_of: Option<Revision>,
    results: CachedLookups,
}

impl LookupCache {
    /// Returns the result that is cached for the revision `now`, or else that of `read`, which runs without the lock.
    pub fn get_or_read<K: Ord, V: Clone>(
        &self,
        now: Revision,
        select_map: fn(&mut CachedLookups) -> &mut BTreeMap<K, V>,
        key: K,
        read: impl FnOnce() -> Result<V>,
    ) -> Result<V> {
        {
            let CacheState { as_of, results } = &mut *self.0.lock();
            if *as_of != Some(now) {
                *as_of = Some(now);
                *results = CachedLookups::default();
            }
            if let Some(result) = select_map(results).get(&key) {
                return Ok(result.clone());
            }
        }
        let result = read()?;
        let CacheState { as_of, results } = &mut *self.0.lock();
        // Another thread may have moved the cache on to another revision meanwhile. This result may be too old then.
        if *as_of == Some(now) {
            let results = select_map(results);
            if results.len() >= RESULTS_MAX {
                results.clear();
            }
            results.insert(key, result.clone());
        }
        Ok(result)
    }

    /// Keeps the cached paths across one record that has moved or removed no name, because each change of a file needs
    /// the path of its directory. It does nothing if the revisions `before` and `after` differ by more than that record.
    pub fn keep_paths(&self, before: Revision, after: Revision) {
        let CacheState { as_of, results } = &mut *self.0.lock();
        let is_only_change = after == Revision { generation: before.generation + 1, ..before };
        if is_only_change && *as_of == Some(before) {
            *as_of = Some(after);
            let paths = std::mem::take(&mut results.paths);
            *results = CachedLookups { paths, ..CachedLookups::default() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(cache: &LookupCache, generation: u64, read: impl FnOnce() -> &'static str) -> Vec<u8> {
        let now = Revision::empty(generation);
        cache.get_or_read(now, |results| &mut results.paths, 7, || Ok(read().into())).unwrap()
    }

    #[test]
    fn an_answer_is_kept_until_the_tree_changes() {
        let cache = LookupCache::default();
        assert_eq!(path(&cache, 1, || "old"), b"old");
        assert_eq!(path(&cache, 1, || "unread"), b"old");
        assert_eq!(path(&cache, 2, || "new"), b"new");
    }

    #[test]
    fn paths_are_kept_across_one_record_and_no_other_change() {
        let cache = LookupCache::default();
        path(&cache, 1, || "old");
        cache.keep_paths(Revision::empty(1), Revision::empty(2));
        assert_eq!(path(&cache, 2, || "unread"), b"old");
        cache.keep_paths(Revision::empty(2), Revision::empty(4));
        assert_eq!(path(&cache, 4, || "new"), b"new");
        cache.keep_paths(Revision::empty(5), Revision::empty(6));
        assert_eq!(path(&cache, 6, || "newer"), b"newer");
    }

    #[test]
    fn a_slow_read_does_not_replace_the_answer_of_a_newer_tree() {
        let cache = LookupCache::default();
        path(&cache, 1, || {
            path(&cache, 2, || "new");
            "old"
        });
        assert_eq!(path(&cache, 2, || "unread"), b"new");
    }
}
