//! Finds the databases that may not yet show everything that the log has applied, without looking at thousands of others.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// `D` is the database, which lists itself here while it holds its own mutex. So nothing here calls a database.
pub struct Unshown<D> {
    /// Rule 18: barriers wait for these, so that no read after a barrier misses a commit. The key is the slot.
    databases: Mutex<HashMap<u64, Arc<D>>>,
    /// Rule 73: the other databases wait for this one, so that no row appears before its file.
    tree: Mutex<Weak<D>>,
}

impl<D> Unshown<D> {
    pub fn new() -> Self {
        Self { databases: Mutex::default(), tree: Mutex::default() }
    }

    /// Adds a database to the list, or removes it.
    pub fn set(&self, slot: u64, database: &Arc<D>, is_unshown: bool) {
        let mut databases = self.databases.lock();
        if is_unshown {
            databases.insert(slot, Arc::clone(database));
        } else {
            databases.remove(&slot);
        }
    }

    pub fn all(&self) -> Vec<Arc<D>> {
        self.databases.lock().values().cloned().collect()
    }

    pub fn set_tree(&self, tree: &Arc<D>) {
        *self.tree.lock() = Arc::downgrade(tree);
    }

    pub fn tree(&self) -> Option<Arc<D>> {
        self.tree.lock().upgrade()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listed_database_is_kept_alive_but_the_tree_is_not() {
        let unshown = Unshown::new();
        let database = Arc::new("tree");
        unshown.set_tree(&database);
        unshown.set(3, &database, true);
        unshown.set(4, &Arc::new("other"), false);
        drop(database);
        assert_eq!(unshown.all(), [Arc::new("tree")]);
        unshown.set(3, &unshown.tree().unwrap(), false);
        assert!(unshown.all().is_empty());
        assert_eq!(unshown.tree(), None);
    }
}
