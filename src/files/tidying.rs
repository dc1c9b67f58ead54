//! Removes from the tree what nothing needs any more, and adds the directories that databases lack.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::executor::block_on;

use super::database_entries::DatabaseEntries;
use super::error::Result;
use super::queue::{CommitQueue, Kind};
use super::tables::{ExpiryTimers, Tables};
use super::tree::Tree;
use litefs_py_base::DatabaseName;

/// How many expired rows one transaction deletes.
const EXPIRED_AT_ONCE: usize = 256;

#[derive(Default)]
pub struct Tidier {
    timers: ExpiryTimers,
    /// The databases whose directories this node has seen as the leader.
    checked: BTreeSet<DatabaseName>,
}

impl Tidier {
    /// Rule 74: rows expire by this node's own clock, so that a wrong one elsewhere deletes nothing early. Only the
    /// leader deletes, but all nodes run the timers, so that a change of leader does not restart them.
    pub fn expire(&mut self, tree: &Tree, queue: &CommitQueue) -> Result<()> {
        // Without a quorum nobody could renew.
        if !tree.exists() || !tree.databases.cluster().hears_majority() {
            self.timers = ExpiryTimers::default();
            return Ok(());
        }
        let unused = tree.read(|tables| tables.unused_rows().all())?;
        let expired = self.timers.update(&unused, Instant::now(), tree.expiry);
        for rows in expired.chunks(EXPIRED_AT_ONCE).take_while(|_| tree.leads()) {
            let rows = rows.to_vec();
            let delete = move |tables: &Tables<'_>| {
                rows.iter().try_for_each(|row| tables.unused_rows().expire(*row))
            };
            block_on(queue.submit(Kind::Small, delete))?;
        }
        Ok(())
    }

    /// On the leader, it gives free pages back, and makes the directories of new databases. Blocks.
    pub fn tidy(
        &mut self,
        tree: &Tree,
        queue: &CommitQueue,
        entries: &DatabaseEntries,
    ) -> Result<()> {
        if !tree.leads() {
            return Ok(());
        }
        while tree.read(|tables| tables.pages().has_some_to_give_back())? {
            block_on(queue.submit(Kind::Small, |tables| tables.pages().give_back()))?;
        }
        let all: BTreeSet<_> = tree.databases_below(b"")?.into_iter().collect();
        // A backup may have a database that is newer than its tree.
        self.check_new(all, |name| entries.make_directory_of(name))
    }

    /// Runs `check` for each database that is new among `all`. After a failure, all of these count as new again.
    fn check_new(
        &mut self,
        all: BTreeSet<DatabaseName>,
        check: impl FnMut(&DatabaseName) -> Result<()>,
    ) -> Result<()> {
        let outcomes: Vec<_> = all.difference(&self.checked).map(check).collect();
        outcomes.into_iter().collect::<Result<()>>()?;
        self.checked = all;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::FileError;

    #[test]
    fn one_failure_keeps_no_other_database_waiting_and_is_retried() {
        let all = BTreeSet::from(["a/db", "b/db"].map(|path| DatabaseName::of_path(path).unwrap()));
        let mut tidier = Tidier::default();
        let checks = |fails| {
            let mut count = 0;
            let checked = tidier.check_new(all.clone(), |_| {
                count += 1;
                if fails { Err(FileError::Errno(libc::ENOSPC)) } else { Ok(()) }
            });
            (count, checked.is_ok())
        };
        assert_eq!([true, false, false].map(checks), [(2, false), (2, true), (0, true)]);
    }
}
