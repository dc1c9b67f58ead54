//! Rule 112: keeps programs away from a database whose files are of another history than this node's own log.

use std::sync::Arc;

use super::lifecycle::Database;
use super::lock_caches::READ_LOCKS;
use litefs_py_logic::cluster;

impl Database {
    /// Compares the files with `log`, of which all entries must have been handed to the databases. Returns whether they are
    /// of another history. Programs then get errors until the files are replaced.
    pub(crate) fn compare_with_log(self: &Arc<Self>, log: &cluster::State) -> bool {
        let contradicts = self.local_copy().contradicts(log);
        if !contradicts && self.state.lock().foreign_head.is_none() {
            return false;
        }
        self.with_state(|state, deferred| {
            // Files that lag behind the log cannot be compared with it, so the last result stands.
            let lags = state.gate.is_applying() || !state.gate.queue.is_empty();
            let is_foreign = contradicts || (lags && state.is_of_other_history(&self.storage));
            state.foreign_head = is_foreign.then(|| self.store.head());
            if is_foreign {
                // A reader with a cached lock would never ask again, and so never be refused.
                self.recall(state, |_| Some(READ_LOCKS), deferred);
            }
            is_foreign
        })
    }
}

#[cfg(test)]
mod tests {
    use crate::file_api::{Access, DatabaseFiles, Errno, FileKind, Handle};
    use crate::testing::{JournalWriter, TestNode, answer, name};
    use litefs_py_base::ports::LockKind;
    use litefs_py_store::OwnConnection;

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
