//! How far a tree has the records of each node and directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::LoggedBatch;
use litefs_py_base::NodeId;

/// For a node and a directory, the number up to which records have taken effect, or never will.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Marks(BTreeMap<NodeId, BTreeMap<String, i64>>);

impl Marks {
    pub fn of(&self, node: NodeId, directory: &str) -> i64 {
        self.0.get(&node).and_then(|marks| marks.get(directory)).copied().unwrap_or(0)
    }

    pub fn all(&self) -> impl Iterator<Item = (NodeId, &str, i64)> {
        self.0.iter().flat_map(|(node, marks)| {
            marks.iter().map(|(directory, number)| (*node, directory.as_str(), *number))
        })
    }

    /// Returns whether the record with this number takes effect now. One that a batch repeats must not do so twice
    /// (Rule 132).
    pub fn raise(&mut self, node: NodeId, directory: &str, number: i64) -> bool {
        let is_higher = number > self.of(node, directory);
        if is_higher {
            self.0.entry(node).or_default().insert(directory.to_owned(), number);
        }
        is_higher
    }

    pub fn raise_to(&mut self, other: &Self) {
        other.all().for_each(|(node, directory, number)| _ = self.raise(node, directory, number));
    }

    pub fn has(&self, logged: &LoggedBatch) -> bool {
        logged.batch.last_number <= self.of(logged.node, &logged.batch.directory)
    }

    /// The entry of the first of these batches that the tree lacks.
    pub fn first_unfolded<'a>(
        &self,
        mut batches: impl Iterator<Item = &'a Arc<LoggedBatch>>,
    ) -> Option<u64> {
        batches.find(|logged| !self.has(logged)).map(|logged| logged.index)
    }
}
