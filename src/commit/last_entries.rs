//! Remembers the last entry that changed each database. A node that gets a write lock has to catch up to that entry.

use std::collections::HashMap;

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

    /// Replaces all entries with those of a snapshot. `applied` moves to the snapshot before anybody can read them.
    pub fn take_state(&self, state: &State, applied: &watch::Sender<EntryId>) {
        let mut known = self.0.lock();
        known.clear();
        known.extend(state.databases().map(|(name, at)| (name.clone(), at.index)));
        applied.send_replace(state.applied());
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
        entries.take_state(&State::default(), &applied);
        assert_eq!(entries.index_of(&app), None);
        assert_eq!(*applied.borrow(), State::default().applied());
    }
}
