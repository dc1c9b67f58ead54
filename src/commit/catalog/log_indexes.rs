//! What the catalog remembers about the Raft log: the last entry that changed each database, and the recent deletions.

use std::collections::{BTreeMap, HashMap};

use parking_lot::Mutex;
use tokio::sync::watch;

use litefs_py_base::{DatabaseName, EntryId};
use litefs_py_logic::cluster::State;

/// The index of the last log entry that changed each database. A node that gets a database's write lock has to catch up
/// to that entry before it writes.
#[derive(Default)]
pub struct LastEntries(Mutex<HashMap<DatabaseName, u64>>);

impl LastEntries {
    pub fn index_of(&self, name: &DatabaseName) -> Option<u64> {
        self.0.lock().get(name).copied()
    }

    /// Records an entry that changed the database, unless a later one is known.
    pub fn note(&self, name: &DatabaseName, index: u64) {
        let mut known = self.0.lock();
        let last = known.entry(name.clone()).or_default();
        *last = (*last).max(index);
    }

    pub fn forget(&self, name: &DatabaseName) {
        self.0.lock().remove(name);
    }

    /// Replaces all indexes with those of a snapshot's `state`, and sets the node's last `applied` entry to the
    /// snapshot's. Both happen under the lock, so that nobody reads the new indexes together with the old `applied`.
    pub fn replace_from_snapshot(&self, state: &State, applied: &watch::Sender<EntryId>) {
        let mut known = self.0.lock();
        known.clear();
        known.extend(state.databases().map(|(name, database)| (name.clone(), database.index)));
        applied.send_replace(state.applied());
    }
}

/// Remembers recent deletions of databases, so that a deleted database does not reappear as an empty file.
///
/// The mount's directories and ordinary files are stored in an internal database, the *tree*, which has an empty file in
/// the place of each database. The catalog drops a database as soon as the log entry with its deletion is applied. But
/// the tree's earlier transactions may still be queued then, and until its readers see them, they find that empty file.
/// So a lookup of the name waits until the tree has caught up with the index that is remembered here.
#[derive(Default)]
pub struct Deletions(Mutex<DeletionIndexes>);

#[derive(Default)]
struct DeletionIndexes {
    /// The index of the last entry that deleted a database.
    last_index: u64,
    /// The index of each deletion that the tree may not have caught up with.
    recent: BTreeMap<DatabaseName, u64>,
}

impl Deletions {
    /// Records a deletion by the entry `index`. Call it before the database is removed. `tree_shows` says whether the
    /// tree's readers see all entries up to an index, and is called without the lock.
    pub fn note(&self, name: &DatabaseName, index: u64, tree_shows: impl FnOnce(u64) -> bool) {
        // If the tree has caught up with the previous deletion, none of the earlier ones has to be remembered.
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
    fn an_index_goes_back_only_with_a_deletion_or_a_snapshot() {
        let entries = LastEntries::default();
        let app = name("app.db");
        entries.note(&app, 7);
        entries.note(&app, 5);
        assert_eq!(entries.index_of(&app), Some(7));
        entries.forget(&app);
        entries.note(&app, 5);
        assert_eq!(entries.index_of(&app), Some(5));
        let applied = watch::Sender::new(EntryId { term: 1, index: 5 });
        entries.replace_from_snapshot(&State::default(), &applied);
        assert_eq!(entries.index_of(&app), None);
        assert_eq!(*applied.borrow(), State::default().applied());
    }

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
