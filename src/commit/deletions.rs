//! Rule 50: remembers the deletions of databases that the tree may not have caught up with.
//!
//! A deletion takes effect when the log is applied, while the tree's earlier transactions may still be queued. Until the
//! tree shows them, it has an empty file where the database was.

use std::collections::BTreeMap;

use super::databases::AllDatabases;
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;

#[derive(Default)]
pub(crate) struct Deletions {
    /// The index of the last entry that deleted a database.
    last_index: u64,
    /// The index of each recent deletion. The tree shows all entries before those that are not listed.
    recent: BTreeMap<DatabaseName, u64>,
}

impl AllDatabases {
    /// Call it before the database is removed.
    pub(super) fn note_deletion(&self, name: &DatabaseName, index: u64) {
        let previous = self.last_deletion();
        let is_caught_up =
            self.find(&DatabaseName::of_tree()).is_none_or(|tree| tree.shows(previous));
        let mut deletions = self.deletions.lock();
        if is_caught_up {
            deletions.recent.clear();
        }
        deletions.recent.insert(name.clone(), index);
        deletions.last_index = index;
    }

    /// The index of the last entry that deleted a database.
    pub fn last_deletion(&self) -> u64 {
        self.deletions.lock().last_index
    }

    /// If a database at this path was deleted, waits until the tree shows all entries before that deletion.
    ///
    /// # Errors
    /// The tree has not caught up within `commit_timeout`.
    pub async fn until_tree_shows_deletion(&self, path: &[u8]) -> Result<(), TransferError> {
        let Ok(path) = str::from_utf8(path) else { return Ok(()) };
        let Some(index) = self.deletions.lock().recent.get(path).copied() else { return Ok(()) };
        let tree = self.find(&DatabaseName::of_tree()).filter(|tree| !tree.shows(index));
        let Some(tree) = tree else { return Ok(()) };
        let timeout = self.shared().settings.now().commit_timeout;
        let shown = async move { tokio::time::timeout(timeout, tree.until_shown(index)).await };
        match self.shared().runtime.spawn(shown).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(TransferError::Unavailable(format!(
                "this node has not caught up with the last change of {path}; try again"
            ))),
        }
    }
}
