//! Rule 50: remembers the deletions of databases that the tree may not have caught up with.
//!
//! A deletion takes effect when the log is applied, while the tree's earlier transactions may still be queued. Until the
//! tree shows them, it has an empty file where the database was.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use litefs_py_base::DatabaseName;

#[derive(Default)]
pub struct Deletions(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// The index of the last entry that deleted a database.
    last_index: u64,
    /// The index of each recent deletion. The tree shows all entries before those that are not listed.
    recent: BTreeMap<DatabaseName, u64>,
}

impl Deletions {
    /// Call it before the database is removed. `tree_shows` says whether the tree shows all entries up to an index, and
    /// is called without the lock.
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
