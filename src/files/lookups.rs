//! The reads of the tree that are answered from memory while it stays the same.

use std::collections::BTreeMap;

use super::error::Result;
use super::recent::{Answers, Version};
use super::tables::{Entry, FileId, PIECE_BYTES, ROOT, Tables, join};
use super::tree::Tree;

/// The pieces of larger files are not kept.
const VERSION_BYTES_MAX: u64 = 64 * PIECE_BYTES;

impl Tree {
    fn remember<K: Ord, V: Clone>(
        &self,
        kind: fn(&mut Answers) -> &mut BTreeMap<K, V>,
        key: K,
        read: impl Fn(&Tables<'_>) -> Result<V>,
    ) -> Result<V> {
        self.recent.get_or_read(self.revision(), kind, key, || self.read(read))
    }

    pub fn entry(&self, id: FileId) -> Result<Option<Entry>> {
        self.remember(|recent| &mut recent.entries, id, |tables| tables.entries().get(id))
    }

    pub fn version(&self, id: FileId) -> Result<Option<Version>> {
        let read = |tables: &Tables<'_>, bytes_max| {
            let entry = tables.entries().get(id)?.filter(|entry| entry.size <= bytes_max);
            entry.map(|entry| Ok((entry, tables.entries().pieces(id)?))).transpose()
        };
        let small = |tables: &Tables<'_>| read(tables, VERSION_BYTES_MAX);
        match self.remember(|recent| &mut recent.versions, id, small)? {
            None => self.read(|tables| read(tables, u64::MAX)),
            found => Ok(found),
        }
    }

    /// An entry that still has a name.
    pub fn named(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entry(id)?.filter(|entry| !entry.is_removed()))
    }

    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        let key = (parent, name.to_vec());
        let revision = self.revision();
        let known = |file| self.entry(file).ok().flatten().filter(|_| self.revision() == revision);
        self.remember(
            |recent| &mut recent.children,
            key,
            |tables| tables.entries().child_of_known(parent, name, known),
        )
    }

    /// Like [`Self::path`], but the files of a directory share one answer.
    pub fn path_of(&self, entry: &Entry) -> Result<Vec<u8>> {
        Ok(join(&self.path(entry.parent)?, &entry.name))
    }

    /// The path of the root directory does not depend on the tree.
    pub fn path(&self, id: FileId) -> Result<Vec<u8>> {
        if id == ROOT {
            return Ok(Vec::new());
        }
        self.remember(|recent| &mut recent.paths, id, |tables| tables.entries().path(id))
    }
}
