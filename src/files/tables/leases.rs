//! The lease of each node that has locks.

use std::collections::BTreeSet;

use super::entries::Entries;
use super::entry::FileId;
use super::transaction::Transaction;
use crate::error::Result;

/// The table `leases`. The end of a lease takes the locks of its node along.
pub struct LeaseTable<'a> {
    transaction: &'a Transaction<'a>,
    entries: Entries<'a>,
}

impl<'a> LeaseTable<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction, entries: Entries::new(transaction) }
    }

    /// Gives a node a lease, or renews it.
    pub fn renew(&self, node: i64) -> Result<()> {
        self.transaction
            .run("REPLACE INTO leases VALUES (?, ?)", [node, self.transaction.next_number()?])
            .map(drop)
    }

    /// Removes this node's lease, and leaves its locks as they are.
    pub fn drop_own(&self) -> Result<()> {
        self.transaction
            .run("DELETE FROM leases WHERE node = ?", [self.transaction.node()])
            .map(drop)
    }

    /// The nodes that have a lock outside the directories whose grant they have. `holder_of` gives the node that has the
    /// grant at a path.
    pub fn nodes_in_need(&self, holder_of: impl Fn(&[u8]) -> Option<i64>) -> Result<BTreeSet<i64>> {
        let mut nodes = BTreeSet::new();
        let query = "SELECT DISTINCT node, file FROM locks";
        for (node, file) in
            self.transaction.rows(query, [], |row| <(i64, FileId)>::try_from(row))?
        {
            if !nodes.contains(&node)
                && (self.entries.named(file)?.is_none()
                    || holder_of(&self.entries.path(file)?) != Some(node))
            {
                cov_mark::hit!(lock_needs_a_lease);
                nodes.insert(node);
            }
        }
        Ok(nodes)
    }

    /// Each node that has a lease, with the number of its last renewal.
    pub fn all(&self) -> Result<Vec<(i64, i64)>> {
        self.transaction.rows("SELECT node, renewal FROM leases", [], |row| row.try_into())
    }

    /// Frees the locks of a node, unless it has renewed its lease since. Returns whether it did.
    pub fn end(&self, node: i64, renewal: i64) -> Result<bool> {
        Ok(self
            .transaction
            .run("DELETE FROM leases WHERE node = ? AND renewal = ?", [node, renewal])?
            > 0
            && self.transaction.run("DELETE FROM locks WHERE node = ?", [node])? > 0)
    }
}

#[cfg(test)]
mod tests {
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};
    use crate::tables::{Entry, Expected, Locker, ROOT, Tables};
    use litefs_py_base::ports::{ByteRange, LockKind};

    /// Rule 37: a node that still trusts its locks must not lose them.
    #[test]
    fn a_lease_that_was_renewed_meanwhile_is_not_ended() {
        let sql = tree();
        let first = on(&sql, 1, 0);
        let second = on(&sql, 2, 0);
        let locker = Locker { file: 5, is_flock: true, owner: 9 };
        let lock = |tables: &Tables<'_>| {
            tables
                .locks()
                .lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Exclusive)
                .is_ok()
        };
        assert!(lock(&first));
        let [old, new] = [(); 2]
            .map(|()| first.leases().renew(1).and_then(|()| second.leases().all()).unwrap()[0].1);
        assert!(!second.leases().end(1, old).unwrap() && !lock(&second));
        assert!(second.leases().end(1, new).unwrap() && lock(&second));
    }

    /// Rule 84: a lock that no epoch frees needs a lease, or it would outlive a dead machine.
    #[test]
    fn only_locks_outside_a_nodes_own_grants_need_a_lease() {
        cov_mark::check!(lock_needs_a_lease);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let guarded = tables.entries().insert(ROOT, b"app", DIRECTORY, b"").unwrap();
        let [inside, outside] = [guarded.id, ROOT]
            .map(|directory| tables.entries().insert(directory, b"lock", FILE, b"").unwrap());
        let lock = |node, file: &Entry| {
            let locker = Locker { file: file.id, is_flock: true, owner: 9 };
            on(&sql, node, 0)
                .locks()
                .lock(locker, 1, ByteRange { start: 0, end: 9 }, LockKind::Shared)
                .unwrap();
        };
        let in_need = |holder: Option<i64>| {
            let holder_of = |path: &[u8]| holder.filter(|_| path.starts_with(b"app/"));
            Vec::from_iter(tables.leases().nodes_in_need(holder_of).unwrap())
        };
        lock(1, &inside);
        lock(2, &inside);
        assert_eq!([Some(1), Some(2), None].map(in_need), [vec![2], vec![1], vec![1, 2]]);
        lock(1, &outside);
        assert_eq!(in_need(Some(1)), [1, 2]);
        tables.entries().remove(&inside, Expected::File).unwrap();
        assert_eq!(in_need(Some(2)), [1, 2], "no epoch frees the lock of a removed file");
    }
}
