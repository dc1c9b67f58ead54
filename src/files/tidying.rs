//! Gives the free pages of the tree back to the disk, and adds the directories that databases lack.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::executor::block_on;

use super::database_entries::DatabaseEntries;
use super::error::Result;
use super::queue::{CommitQueue, Kind};
use super::tree::Tree;
use litefs_py_base::DatabaseName;

/// Free pages stay if the tree would use them up within this many quarters of the expiry time, at its present rate.
const REUSE_PERIODS: u64 = 20;

#[derive(Default)]
pub struct Tidier {
    /// When the free pages were last counted, and their size.
    spare: Option<(Instant, u64)>,
    /// The databases whose directories this node has seen as the leader.
    checked: BTreeSet<DatabaseName>,
}

/// Giving a page back moves another one, which every node and the backup have to write. That is wasted while more
/// pages are being freed, and on those that a writer is about to fill again.
fn is_left_over(earlier_bytes: u64, bytes: u64) -> bool {
    earlier_bytes.checked_sub(bytes).is_some_and(|reused| reused * REUSE_PERIODS < bytes)
}

impl Tidier {
    fn should_shrink(&mut self, tree: &Tree) -> Result<bool> {
        if self.spare.is_some_and(|(at, _)| at.elapsed() < tree.expiry / 4) {
            return Ok(false);
        }
        let bytes = tree.read(|tables| tables.pages().spare_bytes())?;
        let earlier = self.spare.replace((Instant::now(), bytes));
        Ok(earlier.is_some_and(|(_, earlier_bytes)| is_left_over(earlier_bytes, bytes)))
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
        let shrinks = self.should_shrink(tree)? || tree.pace.is_limited();
        while shrinks && tree.read(|tables| tables.pages().spare_bytes())? > 0 {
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
    fn free_pages_stay_while_they_grow_or_are_being_used_up() {
        let left_over = [0, 999, 1000, 1049, 1050].map(|earlier| is_left_over(earlier, 1000));
        assert_eq!(left_over, [false, false, true, true, false]);
    }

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
