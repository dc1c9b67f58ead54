//! The order in which nodes get an exclusive lock that they wait for.

use super::entry::FileId;
use super::transaction::Transaction;
use crate::error::Result;

/// A lock that programs wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Wanted {
    pub file: FileId,
    pub is_flock: bool,
    pub first_byte: u64,
    pub last_byte: u64,
    pub is_exclusive: bool,
}

/// The rows of `lock_waiters` for one lock.
const OF_WANTED: &str = "file = ?1 AND is_flock = ?2 AND first_byte = ?3 AND last_byte = ?4";

/// The table `lock_waiters`.
pub struct LockWaiters<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> LockWaiters<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    fn waiter(&self, wanted: Wanted) -> [i64; 5] {
        let Wanted { file, is_flock, first_byte, last_byte, .. } = wanted;
        [
            file,
            is_flock.into(),
            first_byte.cast_signed(),
            last_byte.cast_signed(),
            self.transaction.node(),
        ]
    }

    /// Gives this node the last place among those that wait, unless it has a place.
    pub fn join(&self, wanted: Wanted) -> Result<()> {
        let insert = format!(
            "INSERT OR IGNORE INTO lock_waiters
             SELECT ?1, ?2, ?3, ?4, ?5, coalesce(max(number), 0) + 1 FROM lock_waiters WHERE {OF_WANTED}"
        );
        self.transaction.run(&insert, self.waiter(wanted)).map(drop)
    }

    pub fn has_earlier(&self, wanted: Wanted) -> Result<bool> {
        let first = format!(
            "SELECT node <> ?5 FROM lock_waiters WHERE {OF_WANTED} ORDER BY number LIMIT 1"
        );
        Ok(self.transaction.value(&first, self.waiter(wanted))?.unwrap_or(false))
    }

    /// Gives up this node's place.
    pub fn leave(&self, wanted: Wanted) -> Result<()> {
        let delete = format!("DELETE FROM lock_waiters WHERE {OF_WANTED} AND node = ?5");
        self.transaction.run(&delete, self.waiter(wanted)).map(drop)
    }

    /// Like [`Self::leave`]. The first node has not taken the lock, and loses its place, too.
    pub fn overtake(&self, wanted: Wanted) -> Result<()> {
        let first = format!("number = (SELECT min(number) FROM lock_waiters WHERE {OF_WANTED})");
        let delete =
            format!("DELETE FROM lock_waiters WHERE {OF_WANTED} AND (node = ?5 OR {first})");
        self.transaction.run(&delete, self.waiter(wanted)).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{on, tree};

    #[test]
    fn nodes_keep_their_order_unless_the_first_is_overtaken() {
        let sql = tree();
        let wanted =
            Wanted { file: 2, is_flock: true, first_byte: 0, last_byte: 9, is_exclusive: true };
        for node in [3, 1, 2, 3] {
            on(&sql, node, 0).lock_waiters().join(wanted).unwrap();
        }
        let has_earlier = |node| on(&sql, node, 0).lock_waiters().has_earlier(wanted).unwrap();
        assert_eq!([1, 2, 3].map(has_earlier), [true, true, false]);
        on(&sql, 1, 0).lock_waiters().overtake(wanted).unwrap();
        assert_eq!([1, 2, 3].map(has_earlier), [true, false, true]);
    }
}
