//! Compares this node's copy of a database with a snapshot, or with the state of its own log.

use super::monitor::StateMonitor;
use super::storage::Storage;
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::cluster;
use litefs_py_logic::gate::Life;

/// Says how far the files of a database are.
#[derive(Clone, Copy)]
pub(crate) struct LocalCopy<'a> {
    storage: &'a Storage,
    state: &'a StateMonitor,
}

impl<'a> LocalCopy<'a> {
    pub(super) fn new(storage: &'a Storage, state: &'a StateMonitor) -> Self {
        Self { storage, state }
    }

    /// Whether the files hold everything that a snapshot's state says of this database. They may hold more, because
    /// each database is sent as it is at its turn.
    pub(crate) fn has_reached(self, snapshot: &cluster::State) -> bool {
        let Some(at) = snapshot.database(self.storage.name()) else {
            return self.state.incarnation().is_none();
        };
        self.is_at(at.position, at.incarnation)
            || self.holds_entry(at.incarnation, snapshot.applied().index)
    }

    /// Whether the files hold this incarnation as of the entry `index`, or of a later one.
    pub(super) fn holds_entry(self, incarnation: Incarnation, index: u64) -> bool {
        let state = self.state.lock();
        !matches!(state.gate.life, Life::Lost { .. })
            && state.gate.incarnation == Some(incarnation)
            && self.storage.store().applied().index >= index
    }

    /// Whether the files hold this incarnation at this position, and nothing is queued.
    pub(crate) fn is_at(self, position: Position, incarnation: Incarnation) -> bool {
        let state = self.state.lock();
        !matches!(state.gate.life, Life::Lost { .. })
            && !state.gate.is_applying()
            && state.gate.queue.is_empty()
            && state.gate.incarnation == Some(incarnation)
            && self.storage.store().head() == position
    }

    /// Whether the files differ from what `log` says of them, although no lag explains that. All entries of `log` must have
    /// been handed to the databases.
    pub(crate) fn contradicts(self, log: &cluster::State) -> bool {
        let state = self.state.lock();
        let (EntryId { term, index }, head) = self.storage.store().history().applied_and_head();
        let is_settled = state.gate.life == Life::Serving && !state.gate.is_applying();
        // An empty or a converted database has no entry yet.
        if !is_settled || index == 0 {
            return false;
        }
        if index > log.applied().index {
            // Terms never fall along a log, so this one cannot reach the entry of the files any more.
            return term < log.applied().term;
        }
        let Some(incarnation) = state.gate.incarnation else { return false };
        log.database(self.storage.name()).is_none_or(|at| {
            at.index <= index && (at.incarnation != incarnation || at.position != head)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::EntryId;
    use crate::testing::{TestNode, name};

    #[test]
    fn a_copy_has_reached_a_snapshot_that_it_is_at_or_beyond() {
        let (node, database) = TestNode::with_database();
        let first = node.group.state.lock().clone();
        let old = database.store().position();
        let (behind, _) = TestNode::with_database();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        let incarnation = database.state().incarnation().unwrap();
        let copy = database.local_copy();
        assert!(copy.has_reached(&first) && !copy.is_at(old, incarnation));
        assert!(copy.is_at(database.store().position(), incarnation));
        let older = behind.databases.find(&database.name).unwrap();
        assert!(!older.local_copy().has_reached(&node.group.state.lock()));
    }

    #[test]
    fn rule_112_a_copy_contradicts_only_a_log_that_has_other_transactions_up_to_its_entry() {
        let (node, database) = TestNode::with_database();
        let before = node.group.state.lock().clone();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        let copy = database.local_copy();
        assert!(!copy.contradicts(&before), "the log is behind the files");
        let (mut later, last) = (before.clone(), before.applied());
        later.pass(EntryId { term: last.term + 1, ..last });
        assert!(copy.contradicts(&later), "the log is behind the files, but in a later term");
        assert!(!copy.contradicts(&node.group.state.lock()));

        let (fork, _) = TestNode::with_database();
        fork.commit(&name("other.db"), "CREATE TABLE b(x)");
        assert!(copy.contradicts(&fork.group.state.lock()));
        let without = fork.databases.find(&name("other.db")).unwrap();
        assert!(without.local_copy().contradicts(&node.group.state.lock()));

        fork.commit(&database.name, "INSERT INTO a VALUES (2)");
        assert!(!copy.contradicts(&fork.group.state.lock()), "the files may be lagging");
    }
}
