//! Two periodic tasks of the leader for the *tree*, the replicated SQLite database of all ordinary files: shrinking it,
//! and making the directories that databases lack.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::executor::block_on;

use crate::database_entries::DatabaseEntries;
use crate::error::Result;
use crate::queue::{ChangeKind, CommitQueue};
use crate::tree::Tree;
use litefs_py_base::DatabaseName;

/// Free pages are kept if writers would use them up within this many further measurements, at the present rate.
const REUSE_PERIODS: u64 = 20;

/// One measurement of the tree's free pages that could be given back.
#[derive(Clone, Copy)]
struct FreePages {
    measured_at: Instant,
    bytes: u64,
}

/// The leader's job that gives the tree's free pages back to the disk, and makes the directories that databases lack.
#[derive(Default)]
pub struct Tidier {
    /// The last measurement of the free pages.
    free_pages: Option<FreePages>,
    /// The databases whose directories this node has checked as the leader.
    checked: BTreeSet<DatabaseName>,
}

/// Whether the free pages should be given back, given their size at the previous measurement and now.
///
/// Giving a page back moves another page into its place, which every node and the backup have to write. So they are
/// given back only if their number is neither growing nor shrinking fast.
fn is_worth_giving_back(earlier_bytes: u64, bytes: u64) -> bool {
    let Some(reused_bytes) = earlier_bytes.checked_sub(bytes) else { return false };
    reused_bytes * REUSE_PERIODS < bytes
}

impl Tidier {
    /// Measures the free pages, at most four times within the expiry time. Returns true if it has measured them now,
    /// and they should be given back.
    fn measure_free_pages(&mut self, tree: &Tree) -> Result<bool> {
        if self.free_pages.is_some_and(|last| last.measured_at.elapsed() < tree.expiry / 4) {
            return Ok(false);
        }
        let bytes = tree.read(|tables| tables.pages().spare_bytes())?;
        let earlier = self.free_pages.replace(FreePages { measured_at: Instant::now(), bytes });
        Ok(earlier.is_some_and(|earlier| is_worth_giving_back(earlier.bytes, bytes)))
    }

    /// Runs one round, if this node leads. Blocks the calling thread.
    pub fn tidy(
        &mut self,
        tree: &Tree,
        queue: &CommitQueue,
        entries: &DatabaseEntries,
    ) -> Result<()> {
        if !tree.leads() {
            return Ok(());
        }
        // While writers are slowed down for lack of disk space, the pages are given back in any case.
        let shrinks = self.measure_free_pages(tree)? || tree.throttle.is_limited();
        while shrinks && tree.read(|tables| tables.pages().spare_bytes())? > 0 {
            block_on(queue.submit(ChangeKind::Small, |tables| tables.pages().give_back()))?;
        }
        let all: BTreeSet<_> = tree.databases_below(b"")?.into_iter().collect();
        // A restored database may lack its directories, because a backup may have a database that is newer than its
        // tree.
        self.check_new(all, |name| entries.make_directory_of(name))
    }

    /// Runs `check` for each database of `all` that has not been checked yet. A failure does not stop the other checks,
    /// but they are all repeated in the next round.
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
        let verdicts =
            [0, 999, 1000, 1049, 1050].map(|earlier| is_worth_giving_back(earlier, 1000));
        assert_eq!(verdicts, [false, false, true, true, false]);
    }

    #[test]
    fn one_failure_keeps_no_other_database_waiting_and_is_retried() {
        let all =
            BTreeSet::from(["a/db", "b/db"].map(|path| DatabaseName::from_path(path).unwrap()));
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
