//! Keeps what was read from the tree until that changes. The kernel asks for the same names with each walk of a path.

use std::collections::BTreeMap;

use super::error::Result;
use super::tables::{Entry, FileId, PIECE_BYTES, PieceId, ROOT, Tables, join};
use super::tree::Tree;
use litefs_py_base::Position;

/// How many answers of each kind are kept.
const RECENT_MAX: usize = 2048;

/// The pieces of larger files are not kept.
const VERSION_BYTES_MAX: u64 = 64 * PIECE_BYTES;

/// A file's entry, and its pieces in the same version.
type Version = (Entry, Vec<PieceId>);

#[derive(Default)]
pub struct Recent {
    /// The answers were read at this position and this generation of the new names, or later.
    as_of: (Position, u64),
    entries: BTreeMap<FileId, Option<Entry>>,
    versions: BTreeMap<FileId, Option<Version>>,
    children: BTreeMap<(FileId, Vec<u8>), Option<Entry>>,
    paths: BTreeMap<FileId, Vec<u8>>,
}

impl Tree {
    fn remember<K: Ord, V: Clone>(
        &self,
        answers: fn(&mut Recent) -> &mut BTreeMap<K, V>,
        key: K,
        read: impl Fn(&Tables<'_>) -> Result<V>,
    ) -> Result<V> {
        let as_of = (self.position(), self.new_names.lock().generation);
        {
            let recent = &mut *self.recent.lock();
            if recent.as_of != as_of {
                *recent = Recent { as_of, ..Recent::default() };
            }
            if let Some(answer) = answers(recent).get(&key) {
                return Ok(answer.clone());
            }
        }
        let answer = self.read(read)?;
        let recent = &mut *self.recent.lock();
        if recent.as_of == as_of {
            let answers = answers(recent);
            if answers.len() >= RECENT_MAX {
                answers.clear();
            }
            answers.insert(key, answer.clone());
        }
        Ok(answer)
    }

    pub fn entry(&self, id: FileId) -> Result<Option<Entry>> {
        self.remember(|recent| &mut recent.entries, id, |tables| tables.entry(id))
    }

    pub fn version(&self, id: FileId) -> Result<Option<Version>> {
        let read = |tables: &Tables<'_>, bytes_max| {
            let entry = tables.entry(id)?.filter(|entry| entry.size <= bytes_max);
            entry.map(|entry| Ok((entry, tables.pieces(id)?))).transpose()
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
        self.remember(|recent| &mut recent.children, key, |tables| tables.child(parent, name))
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
        self.remember(|recent| &mut recent.paths, id, |tables| tables.path(id))
    }
}
