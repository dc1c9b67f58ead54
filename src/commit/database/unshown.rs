//! Finds the databases that may not yet show everything that the log has applied, without looking at thousands of others.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Lists the databases whose readers do not yet see all that the log has applied, so that a barrier need not look at
/// thousands of others.
///
/// `D` is the database, which lists itself here while it holds its own mutex. So nothing here calls a database.
pub struct Unshown<D> {
    /// The lagging databases, by their slot, which is their number in the store.
    databases: Mutex<HashMap<u64, Arc<D>>>,
    /// The tree, for which the other databases wait so that no row appears before its file.
    tree: Mutex<Weak<D>>,
}

impl<D> Unshown<D> {
    pub fn new() -> Self {
        Self { databases: Mutex::default(), tree: Mutex::default() }
    }

    pub fn add(&self, slot: u64, database: &Arc<D>) {
        self.databases.lock().insert(slot, Arc::clone(database));
    }

    pub fn remove(&self, slot: u64) {
        self.databases.lock().remove(&slot);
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
        unshown.add(3, &database);
        unshown.remove(4);
        drop(database);
        assert_eq!(unshown.all(), [Arc::new("tree")]);
        unshown.remove(3);
        assert!(unshown.all().is_empty());
        assert_eq!(unshown.tree(), None);
    }
}
