//! Detects that this node's files of a database have *diverged*: they have transactions that the node's Raft log lacks.
//!
//! For example, a snapshot brings the files up to entry 100. The cluster then loses the entries from 90 on, and commits
//! other ones under the same numbers.
//!
//! The health check calls [`Database::update_divergence`] with `log_state`, the state to which the node's log leads.
//! [`LocalCopy::contradicts`] compares three things that both `log_state` and the files have for a database: its last
//! log entry, its *position* (transaction number and checksum), and its *incarnation*, which tells apart databases that
//! had the same name at different times.
//!
//! A [`Database`] is one replicated database on this node, and a [`LocalCopy`] a read-only view of it. `store` is the
//! files on disk, and `storage` the mount's access to the same files. The mutex `state` has:
//!
//! - `gate`, the state machine with the database's locks. Its `queue` has the log entries that the files still lack,
//!   and `is_applying` says that the daemon is changing the files.
//! - `diverged_head`, the files' position when they were found to have diverged. Programs get EIO for as long as the
//!   files have that position.
//!
//! # Rules
//! - **Data of another history is detected and not served.** Each node compares its files with its own log, here, and
//!   serves none that have diverged. Elsewhere, nodes also compare digests of their databases at the same log entry, and
//!   report a difference until the two agree again or one of them is removed from the cluster. Without this, two nodes
//!   with different rows are both ready, and the operator wipes the one that has the acknowledged rows.

use std::sync::Arc;

use super::lifecycle::Database;
use super::local_copy::LocalCopy;
use litefs_py_logic::cluster;
use litefs_py_logic::gate::LifeStage;

impl Database {
    /// Compares the files with `log_state`, and records and returns whether they have diverged. Programs then get errors
    /// until the files are replaced. All entries behind `log_state` must have been handed to the databases.
    pub(crate) fn update_divergence(self: &Arc<Self>, log_state: &cluster::State) -> bool {
        let contradicts_log = self.local_copy().contradicts(log_state);
        if !contradicts_log && self.state.lock().diverged_head.is_none() {
            return false;
        }
        // The closure runs under the mutex. `deferred` collects the work that has to wait until that is released.
        self.with_state(|state, deferred| {
            // Files that lag behind the log cannot be compared with it, so the last result stands.
            let lags = state.gate.is_applying() || !state.gate.queue.is_empty();
            let was_diverged = || state.is_diverged(&self.storage);
            let is_diverged = contradicts_log || (lags && was_diverged());
            // The position is stored instead of a flag, so the divergence ends by itself when the files are replaced.
            state.diverged_head = is_diverged.then(|| self.store.committed_position());
            if is_diverged {
                // Programs are refused when they ask for a lock. A reader that keeps its lock between transactions
                // would never ask again, so its lock is taken back.
                self.recall_all_read_locks(state, deferred);
            }
            is_diverged
        })
    }
}

impl LocalCopy<'_> {
    /// Whether the files differ from what `log_state` says of them, although no lag explains that.
    pub(crate) fn contradicts(self, log_state: &cluster::State) -> bool {
        let state = self.state.lock();
        let (files_entry, files_position) =
            self.storage.store().history().head_entry_and_position();
        // Only a served database that is not being changed can be compared.
        let is_settled = state.gate.stage == LifeStage::Serving && !state.gate.is_applying();
        // An empty database, or one that `litefs-py convert` has made, has no entry yet.
        if !is_settled || files_entry.index == 0 {
            return false;
        }

        let log_entry = log_state.applied();
        if files_entry.index > log_entry.index {
            // The log is behind the files, and may still reach their entry. But terms never fall along a log, so it
            // cannot if it is in a later term already.
            return log_entry.term > files_entry.term;
        }

        let Some(files_incarnation) = state.gate.incarnation else { return false };
        let Some(in_log) = log_state.database(self.storage.name()) else {
            // The files have commits of a database that the log does not know.
            return true;
        };
        if in_log.index > files_entry.index {
            // The files merely lag.
            return false;
        }
        // The files have all of the log's commits of this database, so both must agree.
        in_log.incarnation != files_incarnation || in_log.position != files_position
    }
}

#[cfg(test)]
mod tests {
    use crate::file_api::{Access, DatabaseFiles, Errno, FileKind, Handle};
    use crate::testing::{JournalWriter, TestNode, answer, name};
    use litefs_py_base::EntryId;
    use litefs_py_base::ports::LockKind;
    use litefs_py_store::OwnConnection;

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

        assert!(database.update_divergence(&fork.state()));
        assert_eq!([open(), lock(LockKind::Shared)], [Err(Errno(libc::EIO)); 2]);
        assert_eq!(lock(LockKind::Unlock), Ok(()));
        assert!(node.databases.own_databases().begin(&database.name, &mut connection).is_err());

        assert!(!database.update_divergence(&node.state()));
        assert_eq!(open(), Ok(()));
    }
}
