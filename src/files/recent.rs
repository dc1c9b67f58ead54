//! Keeps what was read from the tree until that changes. The kernel asks for the same names with each walk of a path.

use std::collections::BTreeMap;

use super::error::Result;
use super::tables::{Entry, FileId, ROOT, Tables};
use super::tree::Tree;
use litefs_py_base::Position;

/// How many answers of each kind are kept.
const RECENT_MAX: usize = 2048;

#[derive(Default)]
pub struct Recent {
    /// The answers were read at this position and this generation of the new names, or later.
    as_of: (Position, u64),
    entries: BTreeMap<FileId, Option<Entry>>,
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

    /// An entry that still has a name.
    pub fn named(&self, id: FileId) -> Result<Option<Entry>> {
        Ok(self.entry(id)?.filter(|entry| !entry.is_removed()))
    }

    pub fn child(&self, parent: FileId, name: &[u8]) -> Result<Option<Entry>> {
        let key = (parent, name.to_vec());
        self.remember(|recent| &mut recent.children, key, |tables| tables.child(parent, name))
    }

    /// The path of the root directory does not depend on the tree.
    pub fn path(&self, id: FileId) -> Result<Vec<u8>> {
        if id == ROOT {
            return Ok(Vec::new());
        }
        self.remember(|recent| &mut recent.paths, id, |tables| tables.path(id))
    }
}
