//! Rule 50: remembers the deletions of databases that the tree may not have caught up with.
//!
//! A deletion takes effect when the log is applied, while the tree's earlier transactions may still be queued. Until the
//! tree shows them, it has an empty file where the database was.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use litefs_py_base::DatabaseName;

/// Remembers the deletions of databases that the *tree*, the internal database of directories and files, may not have
/// caught up with.
///
/// A deletion takes effect when the log is applied, while the tree's earlier transactions may still be queued. Until the
/// tree's readers see them, it has an empty file where the database was. So a lookup of that name waits for the tree.
#[derive(Default)]
pub struct Deletions(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// The index of the last entry that deleted a database.
    last_index: u64,
    /// The index of each recent deletion. For those that are not listed, the tree has all earlier entries.
    recent: BTreeMap<DatabaseName, u64>,
}

impl Deletions {
    /// Records a deletion by the entry `index`. Call it before the database is removed. `tree_shows` says whether the
    /// tree's readers see all entries up to an index, and is called without the lock.
    pub fn note(&self, name: &DatabaseName, index: u64, tree_shows: impl FnOnce(u64) -> bool) {
        let is_caught_up = tree_shows(self.last_index());
        let mut known = self.0.lock();
        if is_caught_up {
            known.recent.clear();
        }
        known.recent.insert(name.clone(), index);
        known.last_index = index;
    }

    /// The index of the last entry that deleted a database.
    pub fn last_index(&self) -> u64 {
        self.0.lock().last_index
    }

    /// The index of the entry that deleted the database at this path, if the tree may not have caught up with it.
    pub fn recent_index_of(&self, path: &str) -> Option<u64> {
        self.0.lock().recent.get(path).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn a_deletion_is_remembered_until_the_tree_has_caught_up_with_it() {
        let deletions = Deletions::default();
        let recent = || ["a", "b", "c"].map(|path| deletions.recent_index_of(path));
        deletions.note(&name("a"), 5, |index| index <= 4);
        deletions.note(&name("b"), 7, |index| index <= 4);
        assert_eq!(recent(), [Some(5), Some(7), None]);
        deletions.note(&name("c"), 9, |index| index <= 7);
        assert_eq!(recent(), [None, None, Some(9)]);
        assert_eq!(deletions.last_index(), 9);
    }
}
