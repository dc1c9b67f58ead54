//! What the databases of a node know of each other's progress: which of them lag behind the applied Raft log, and where
//! the *tree* is, the internal database of directories and ordinary files.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// Lists the databases whose readers do not yet see all that the log has applied, so that a barrier need not look at
/// thousands of others.
///
/// `D` is the type of a database. Each one adds and removes itself while it holds its own mutex, so no method here may
/// call a database.
pub struct LaggingDatabases<D> {
    /// The lagging databases, by their slot, which is their number in the store.
    databases: Mutex<HashMap<u64, Arc<D>>>,
    /// The tree, lagging or not. The other databases wait for it before they show an entry, because a row may refer to
    /// an ordinary file that was written first, and its readers must find that file.
    tree: Mutex<Weak<D>>,
}

impl<D> LaggingDatabases<D> {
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
        let lagging = LaggingDatabases::new();
        let database = Arc::new("tree");
        lagging.set_tree(&database);
        lagging.add(3, &database);
        lagging.remove(4);
        drop(database);
        assert_eq!(lagging.all(), [Arc::new("tree")]);
        lagging.remove(3);
        assert!(lagging.all().is_empty());
        assert_eq!(lagging.tree(), None);
    }
}
