//! Starts the background jobs for ordinary files. Two small jobs are also defined here: [`Tidier`] and [`CommitTimes`].
//!
//! Each job has a thread of its own, so that the work on a large file cannot delay the renewal of file locks. The jobs
//! work on the *tree*, the replicated SQLite database of all ordinary files, and on the *blocks*, the files beside it
//! that hold large content.
//!
//! | Thread | What it does |
//! |---|---|
//! | `files-writeback` | Commits the writes to files that stay open |
//! | `files-mappings` | Makes the kernel write back changed mappings |
//! | `files-fold` | Stores in the tree the changes that were only logged so far, as [records](crate::records) |
//! | `files-leases` | Renews this node's file locks, and kills programs that have lost one |
//! | `files-pack` | Moves large content from the tree into blocks |
//! | `files-fetch`, `files-scrub` | Fetch missing blocks, and read all blocks to find damage |
//! | `files-keep` | Keeps the old content that open files still read |
//! | `files-expire`, `files-sweep` | Delete unused content from the tree, and from the disk |
//! | `files-pace` | Slows writers down while that deletion cannot keep up |
//! | `files-times` | Asks other nodes for the modification times of databases |
//! | `files-tidy` | Shrinks the tree, and makes missing directories |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::executor::block_on;

use super::database_entries::DatabaseEntries;
use super::error::Result;
use super::expiry::{Expirer, Sweeper};
use super::fetching::FetchRounds;
use super::lost_locks::end_holder;
use super::queue::{ChangeKind, CommitQueue};
use super::records::{FOLD_PERIOD, FoldTimer};
use super::scrubbing::Scrubber;
use super::state::Files;
use super::tree::Tree;
use super::writeback::{MAPPINGS_PERIOD, Writeback};
use litefs_py_base::{DatabaseName, Position, panics};
use litefs_py_supervision::Job;

const FETCH_PERIOD: Duration = Duration::from_secs(1);

/// The shortest period of the jobs on which free disk space depends, which applies while they have little to do.
const ROOM_PERIOD: Duration = Duration::from_secs(1);
const COMMIT_TIMES_PERIOD: Duration = Duration::from_secs(2);

impl Files {
    /// Registers the callbacks by which the databases reach the files, and starts the jobs, whose threads end with the
    /// node. All blocks are read once in `scrub_interval`, or never if that is zero.
    pub fn start(self: &Arc<Self>, scrub_interval: Duration) -> io::Result<()> {
        // The expiry is how long unused content is kept. The slow jobs run twelve times within it.
        let tidy_period = self.context.tree.expiry / 12;

        // Another node announces the names and entries that it is about to change, and the kernel's cache must drop
        // them.
        let cache = Arc::downgrade(&self.cache);
        let revoke = Box::new(move |keys: &[u64]| cache.upgrade()?.revoke_cached(keys));
        self.context.tree.databases.listen_to_announcements(revoke);
        // The databases can ask whether a program on this node is writing a path as an ordinary file.
        let to_database = Arc::downgrade(&self.to_database);
        self.context.tree.databases.ordinary_files().set_written_file_check(Box::new(
            move |name| {
                to_database.upgrade().is_some_and(|to_database| to_database.is_written(name))
            },
        ));

        // The jobs that commit changes.
        let writeback = Arc::downgrade(&self.writeback);
        std::thread::Builder::new()
            .name("files-writeback".into())
            .spawn(panics::watch(|| block_on(Writeback::write_back(writeback))))?;
        // Send the records that the previous daemon has left uncommitted.
        self.context.committer.send_all_soon();
        let mut timer = FoldTimer::default();
        self.every(FOLD_PERIOD, "files-fold", move |files| {
            // First deal with records that can never take effect: pass on those that a reboot has cut off from the
            // commit before them, and make open files fail with EIO if their version came from such a record.
            files.context.committer.send_stranded();
            files.epochs.fence_lost_versions()?;
            timer.fold_if_due(&files.context.tree, &files.context.queue)
        })?;
        self.every(MAPPINGS_PERIOD, "files-mappings", |files| {
            files.writeback.write_back_mappings()
        })?;

        // A node's file locks last only while it renews its lease. `renewals_seen` says when this node first saw each
        // renewal, by which it finds the nodes that have stopped.
        let mut renewals_seen = BTreeMap::new();
        self.every(self.context.leases.period(), "files-leases", move |files| {
            let maintained = block_on(files.context.leases.maintain_leases(&mut renewals_seen));
            for (locker, holder) in files.context.leases.held().lost() {
                end_holder(&files.context.tree, locker, holder);
            }
            maintained
        })?;

        // The jobs that store, fetch, check and delete content.
        self.every(tidy_period, "files-keep", |files| files.retention.keep_open_versions())?;
        let room_periods = || ROOM_PERIOD.min(tidy_period)..=(ROOM_PERIOD * 10).min(tidy_period);
        self.repeat(room_periods(), "files-pack", |files| files.packer.pack())?;
        let mut expirer = Expirer::default();
        self.repeat(room_periods(), "files-expire", move |files| {
            expirer.expire(&files.context.tree, &files.context.queue, &files.open_files)
        })?;
        self.repeat(room_periods(), "files-pace", |files| files.context.tree.adjust_throttle())?;
        let mut rounds = FetchRounds::default();
        self.every(FETCH_PERIOD, "files-fetch", move |files| {
            files.fetcher.fetch_blocks(&mut rounds)
        })?;
        let mut sweeper = Sweeper::default();
        self.repeat(room_periods(), "files-sweep", move |files| {
            sweeper.sweep(&files.context.tree, &files.open_files)
        })?;
        if !scrub_interval.is_zero() {
            let mut scrubber = Scrubber::default();
            self.every(tidy_period.min(scrub_interval), "files-scrub", move |files| {
                scrubber.scrub(
                    &files.context.tree,
                    files.fetcher.block_status().bytes,
                    scrub_interval,
                )
            })?;
        }

        // The two jobs of this file.
        let mut commit_times = CommitTimes::default();
        self.every(COMMIT_TIMES_PERIOD, "files-times", move |files| {
            commit_times.ask(&files.context.tree)
        })?;
        let mut tidier = Tidier::default();
        self.every(tidy_period, "files-tidy", move |files| {
            tidier.tidy(&files.context.tree, &files.context.queue, &files.database_entries)
        })
    }

    /// Starts a job with a fixed period.
    fn every(
        self: &Arc<Self>,
        period: Duration,
        name: &'static str,
        job: impl FnMut(&Self) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.repeat(period..=period, name, job)
    }

    /// Starts a job that rests for ten times as long as its last round took, within the bounds of `periods`. It ends
    /// when the node has stopped or `self` is dropped.
    fn repeat(
        self: &Arc<Self>,
        periods: RangeInclusive<Duration>,
        name: &'static str,
        mut job: impl FnMut(&Self) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let weak = Arc::downgrade(self);
        // One round of the job. `None` ends the thread, and `Job` logs an error.
        let work = move || {
            let files = weak.upgrade().filter(|files| !files.context.tree.is_stopped())?;
            match job(&files) {
                Err(error) if error.is_worth_logging() => Some(Err(error)),
                _ => Some(Ok(())),
            }
        };
        let runner = Job::new(format!("the job {name}"), *periods.start());
        runner.with_period_max(*periods.end()).spawn_thread(name, work)
    }
}

/// Free pages are kept if writers would use them up within this many further measurements, at the present rate.
const REUSE_PERIODS: u64 = 20;

/// One measurement of the tree's free pages that could be given back.
#[derive(Clone, Copy)]
struct SparePages {
    measured_at: Instant,
    bytes: u64,
}

/// The leader's job that gives the tree's free pages back to the disk, and makes the directories that databases lack.
#[derive(Default)]
pub struct Tidier {
    /// The last measurement of the free pages.
    spare: Option<SparePages>,
    /// The databases whose directories this node has checked as the leader.
    checked: BTreeSet<DatabaseName>,
}

/// Whether the free pages should be given back, given their size at the previous measurement and now.
///
/// Giving a page back moves another page into its place, which every node and the backup have to write. So they are
/// given back only if their number is neither growing nor shrinking fast.
fn is_left_over(earlier_bytes: u64, bytes: u64) -> bool {
    let Some(reused_bytes) = earlier_bytes.checked_sub(bytes) else { return false };
    reused_bytes * REUSE_PERIODS < bytes
}

impl Tidier {
    /// Measures the free pages, at most four times within the expiry time. Returns true if it has measured them now,
    /// and they should be given back.
    fn measure_free_pages(&mut self, tree: &Tree) -> Result<bool> {
        if self.spare.is_some_and(|spare| spare.measured_at.elapsed() < tree.expiry / 4) {
            return Ok(false);
        }
        let bytes = tree.read(|tables| tables.pages().spare_bytes())?;
        let earlier = self.spare.replace(SparePages { measured_at: Instant::now(), bytes });
        Ok(earlier.is_some_and(|earlier| is_left_over(earlier.bytes, bytes)))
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

/// The job that learns the modification times of databases from the other nodes. A database that arrived in a Raft
/// snapshot lacks the time of its last commit.
#[derive(Default)]
pub struct CommitTimes {
    /// For each database, the position at which all nodes have answered, so that asking again would not help.
    asked: BTreeMap<DatabaseName, Position>,
}

impl CommitTimes {
    /// Whether there is no point in asking about a database at this position: it has no commit, or all nodes have
    /// answered.
    fn needs_no_asking(&self, name: &DatabaseName, position: Position) -> bool {
        position == Position::EMPTY || self.asked.get(name) == Some(&position)
    }

    /// Asks the other nodes about each database whose time this node lacks. Blocks the calling thread.
    pub fn ask(&mut self, tree: &Tree) -> Result<()> {
        let databases = &tree.databases;
        self.asked.retain(|name, _| databases.find(name).is_some());
        for database in databases.all() {
            let position = database.store().position();
            if self.needs_no_asking(&database.name, position)
                || database.name.is_tree()
                || database.commit_time().is_some()
            {
                continue;
            }
            if !databases.cluster().has_recent_quorum() || tree.is_stopped() {
                break;
            }
            let have_all_answered = databases.member_survey().ask_commit_time(&database)?;
            if have_all_answered {
                self.asked.insert(database.name.clone(), position);
            }
        }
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

    #[test]
    fn a_database_is_asked_about_once_at_each_position() {
        let name = DatabaseName::from_path("db").unwrap();
        let [first, second] = [1, 2].map(|txid| {
            let mut position = Position::EMPTY;
            position.txid.0 = txid;
            position
        });
        let times = CommitTimes { asked: [(name.clone(), first)].into() };
        assert_eq!(
            [Position::EMPTY, first, second].map(|at| times.needs_no_asking(&name, at)),
            [true, true, false]
        );
    }
}
