//! Compares this node's files of a database with a Raft snapshot, or with the state of the node's own log.
//!
//! The cluster's state machine records for each database its *position* (transaction number and checksum), its
//! *incarnation* (which life of the name it is) and its last log entry. [`LocalCopy`] compares the files with that. The
//! installation of a snapshot uses it to skip databases that need nothing, and the health check to find forked data.
//!
//! # Rules
//! - **Data of another history is detected and not served.** Each answer about a member's health has its last entry and
//!   a digest of its databases, which the asking node compares with its own digest at that entry. A difference stands
//!   until the two agree again, or one is removed. Each node also compares its files with its own log, which is done
//!   here, because a snapshot can bring files of a history that is then lost. It serves none of those files. Without
//!   this, two nodes with different rows are both ready, and the operator wipes the one that has the acknowledged rows.

use std::sync::Arc;

use super::lifecycle::Database;
use super::lock_caches::READ_LOCKS;
use super::monitor::StateMonitor;
use super::storage::Storage;
use litefs_py_base::{EntryId, Incarnation, Position};
use litefs_py_logic::cluster;
use litefs_py_logic::gate::LifeStage;

/// Answers how far this node's files of one database have come.
#[derive(Clone, Copy)]
pub(crate) struct LocalCopy<'a> {
    storage: &'a Storage,
    monitor: &'a StateMonitor,
}

impl<'a> LocalCopy<'a> {
    pub(super) fn new(storage: &'a Storage, monitor: &'a StateMonitor) -> Self {
        Self { storage, monitor }
    }

    /// Whether the files hold everything that a snapshot's state says of this database. They may hold more, because
    /// each database is sent as it is at its turn.
    pub(crate) fn has_reached(self, snapshot: &cluster::State) -> bool {
        let Some(at) = snapshot.database(self.storage.name()) else {
            return self.monitor.incarnation().is_none();
        };
        self.is_at(at.position, at.incarnation)
            || self.holds_entry(at.incarnation, snapshot.applied().index)
    }

    /// Whether the files hold this incarnation as of the entry `index`, or of a later one.
    pub(super) fn holds_entry(self, incarnation: Incarnation, index: u64) -> bool {
        let state = self.monitor.lock();
        !matches!(state.gate.stage, LifeStage::Lost { .. })
            && state.gate.incarnation == Some(incarnation)
            && self.storage.store().applied().index >= index
    }

    /// Whether the files hold this incarnation at this position, and nothing is queued.
    pub(crate) fn is_at(self, position: Position, incarnation: Incarnation) -> bool {
        let state = self.monitor.lock();
        !matches!(state.gate.stage, LifeStage::Lost { .. })
            && !state.gate.is_applying()
            && state.gate.queue.is_empty()
            && state.gate.incarnation == Some(incarnation)
            && self.storage.store().head() == position
    }

    /// Whether the files differ from what `log` says of them, although no lag explains that. All entries of `log` must
    /// have been handed to the databases.
    pub(crate) fn contradicts(self, log: &cluster::State) -> bool {
        let state = self.monitor.lock();
        let (EntryId { term, index }, head) = self.storage.store().history().applied_and_head();
        // Only a served database that is not being changed can be compared.
        let is_settled = state.gate.stage == LifeStage::Serving && !state.gate.is_applying();
        // An empty database, or one that `litefs-py convert` has made, has no entry yet.
        if !is_settled || index == 0 {
            return false;
        }
        if index > log.applied().index {
            // The files are ahead of the log. Terms never fall along a log, so one that is in a later term already can
            // never reach the entry of the files.
            return term < log.applied().term;
        }
        let Some(incarnation) = state.gate.incarnation else { return false };
        log.database(self.storage.name()).is_none_or(|at| {
            at.index <= index && (at.incarnation != incarnation || at.position != head)
        })
    }
}

impl Database {
    /// Compares the files with `log`, of which all entries must have been handed to the databases. Returns whether they
    /// are of another history. Programs then get errors until the files are replaced.
    pub(crate) fn compare_with_log(self: &Arc<Self>, log: &cluster::State) -> bool {
        let contradicts = self.local_copy().contradicts(log);
        if !contradicts && self.monitor.lock().diverged_head.is_none() {
            return false;
        }
        self.with_state(|state, deferred| {
            // Files that lag behind the log cannot be compared with it, so the last result stands.
            let lags = state.gate.is_applying() || !state.gate.queue.is_empty();
            let is_diverged = contradicts || (lags && state.is_diverged(&self.storage));
            state.diverged_head = is_diverged.then(|| self.store.head());
            if is_diverged {
                // A reader with a cached lock would never ask again, and so never be refused.
                self.recall_read_locks(state, |_| Some(READ_LOCKS), deferred);
            }
            is_diverged
        })
    }
}

#[cfg(test)]
mod tests {
    use super::EntryId;
    use crate::file_api::{Access, DatabaseFiles, Errno, FileKind, Handle};
    use crate::testing::{JournalWriter, TestNode, answer, name};
    use litefs_py_base::ports::LockKind;
    use litefs_py_store::OwnConnection;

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
    fn a_copy_contradicts_only_a_log_that_has_other_transactions_up_to_its_entry() {
        let (node, database) = TestNode::with_database();
        let before = node.group.state.lock().clone();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        let copy = database.local_copy();
        assert!(!copy.contradicts(&before), "the log is behind the files");
        let (mut later, last) = (before.clone(), before.applied());
        later.skip(EntryId { term: last.term + 1, ..last });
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

    #[test]
    fn a_copy_of_another_history_is_neither_opened_nor_locked_nor_read() {
        let (node, database) = TestNode::with_database();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        let (fork, _) = TestNode::with_database();
        fork.commit(&name("other.db"), "CREATE TABLE b(x)");
        let open = || database.open(FileKind::Database, Handle(7), Access::Read);
        let lock =
            |kind| answer(|reply| database.set_lock(JournalWriter::request(kind, 0, 0), reply));
        let mut connection = OwnConnection::open().unwrap();

        assert!(database.compare_with_log(&fork.state()));
        assert_eq!([open(), lock(LockKind::Shared)], [Err(Errno(libc::EIO)); 2]);
        assert_eq!(lock(LockKind::Unlock), Ok(()));
        assert!(node.databases.own_databases().begin(&database.name, &mut connection).is_err());

        assert!(!database.compare_with_log(&node.state()));
        assert_eq!(open(), Ok(()));
    }
}
