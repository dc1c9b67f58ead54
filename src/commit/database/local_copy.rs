//! Compares this node's files of a database with a Raft snapshot, whose installation skips databases that need nothing.
//!
//! The cluster's state machine records for each database its *position* (transaction number and checksum), its
//! *incarnation* (which life of the name it is) and its last log entry. The *gate* has the queue of committed entries
//! that are not in the files yet. A *lost* database has damaged files, which count for nothing.

use super::monitor::StateMonitor;
use super::storage::Storage;
use litefs_py_base::{Incarnation, Position};
use litefs_py_logic::cluster;
use litefs_py_logic::gate::LifeStage;

/// Answers how far this node's files of one database have come.
#[derive(Clone, Copy)]
pub(crate) struct LocalCopy<'a> {
    pub(super) storage: &'a Storage,
    pub(super) state: &'a StateMonitor,
}

impl<'a> LocalCopy<'a> {
    pub(super) fn new(storage: &'a Storage, state: &'a StateMonitor) -> Self {
        Self { storage, state }
    }

    /// Whether the files hold everything that a snapshot's state says of this database. They may be at exactly that
    /// position, or beyond it, because the sender goes on committing while it sends one database after the other.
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
        !matches!(state.gate.stage, LifeStage::Lost { .. })
            && state.gate.incarnation == Some(incarnation)
            && self.storage.store().applied().index >= index
    }

    /// Whether the files hold this incarnation at this position, and nothing is queued.
    pub(crate) fn is_at(self, position: Position, incarnation: Incarnation) -> bool {
        let state = self.state.lock();
        !matches!(state.gate.stage, LifeStage::Lost { .. })
            && !state.gate.is_applying()
            && state.gate.queue.is_empty()
            && state.gate.incarnation == Some(incarnation)
            && self.storage.store().committed_position() == position
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::TestNode;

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
}
