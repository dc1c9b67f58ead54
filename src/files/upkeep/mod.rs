//! Starts the background jobs for ordinary files.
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
//! | `files-times` | Asks other nodes for the times that `stat` shows for databases which came in a Raft snapshot |
//! | `files-tidy` | Shrinks the tree, and makes the directories that imported or restored databases lack |

mod commit_times;
mod tidying;

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use crate::error::Result;
use crate::expiry::{Expirer, Sweeper};
use crate::fetching::FetchJobState;
use crate::lost_locks::end_holder;
use crate::records::{FOLD_PERIOD, FoldTimer};
use crate::scrubbing::Scrubber;
use crate::state::Files;
use crate::writeback::{MAPPINGS_PERIOD, Writeback};
use commit_times::CommitTimes;
use litefs_py_base::panics;
use litefs_py_supervision::Job;
use tidying::Tidier;

const FETCH_PERIOD: Duration = Duration::from_secs(1);

/// The bounds for the period of the jobs on which free disk space depends. The shorter one applies while they have
/// little to do.
const RECLAIM_PERIOD_MIN: Duration = Duration::from_secs(1);
const RECLAIM_PERIOD_MAX: Duration = Duration::from_secs(10);
const COMMIT_TIMES_PERIOD: Duration = Duration::from_secs(2);

impl Files {
    /// Registers the callbacks by which the databases reach the files, and starts the jobs, whose threads end with the
    /// node. All blocks are read once in `scrub_interval`, or never if that is zero.
    pub fn start(self: &Arc<Self>, scrub_interval: Duration) -> io::Result<()> {
        self.register_callbacks();
        self.start_commit_jobs()?;
        self.start_lease_job()?;
        // The expiry is how long unused content is kept. The slow jobs run twelve times within it.
        let slow_period = self.context.tree.expiry / 12;
        self.start_content_jobs(slow_period, scrub_interval)?;
        let mut commit_times = CommitTimes::default();
        self.start_periodic(COMMIT_TIMES_PERIOD, "files-times", move |files| {
            commit_times.ask(&files.context.tree)
        })?;
        let mut tidier = Tidier::default();
        self.start_periodic(slow_period, "files-tidy", move |files| {
            tidier.tidy(&files.context.tree, &files.context.queue, &files.database_entries)
        })
    }

    fn register_callbacks(&self) {
        // Another node announces the names and entries that it is about to change, each by a numeric key, and the
        // kernel's cache must drop them.
        let cache = Arc::downgrade(&self.cache);
        let revoke = Box::new(move |keys: &[u64]| cache.upgrade()?.revoke_cached(keys));
        self.context.tree.databases.listen_to_announcements(revoke);
        // The databases can ask whether a program on this node is writing a path as an ordinary file. `to_database`,
        // the part that converts files into databases, knows that.
        let to_database = Arc::downgrade(&self.to_database);
        self.context.tree.databases.file_conversion().set_written_file_check(Box::new(
            move |name| {
                to_database.upgrade().is_some_and(|to_database| to_database.is_written(name))
            },
        ));
    }

    /// Starts the jobs that commit what programs have changed.
    fn start_commit_jobs(self: &Arc<Self>) -> io::Result<()> {
        let writeback = Arc::downgrade(&self.writeback);
        std::thread::Builder::new()
            .name("files-writeback".into())
            .spawn(panics::watch(|| block_on(Writeback::run(writeback))))?;
        // Send the records that the previous daemon has left uncommitted.
        self.context.committer.send_all_soon();
        let mut timer = FoldTimer::default();
        self.start_periodic(FOLD_PERIOD, "files-fold", move |files| {
            // A *stranded* record can never take effect, because a reboot has lost a commit that came before it. Once
            // its application's run has ended, it is released, so that the fold saves its content in `lost+found`.
            files.context.committer.release_stranded();
            // Open files whose version came from a lost record fail with EIO from now on.
            files.epochs.fence_lost_versions()?;
            timer.fold_if_due(&files.context.tree, &files.context.queue)
        })?;
        self.start_periodic(MAPPINGS_PERIOD, "files-mappings", |files| {
            files.writeback.flush_mappings()
        })
    }

    /// Starts the job that renews this node's lease, without which its file locks end.
    fn start_lease_job(self: &Arc<Self>) -> io::Result<()> {
        // When this node first saw each renewal of another node, by which it finds the nodes that have stopped.
        let mut renewals_seen = BTreeMap::new();
        self.start_periodic(self.context.leases.period(), "files-leases", move |files| {
            let maintained = block_on(files.context.leases.maintain_leases(&mut renewals_seen));
            // Kill the programs that have lost a lock.
            for (locker, holder) in files.context.leases.local_locks().lost_locks() {
                end_holder(&files.context.tree, locker, holder);
            }
            maintained
        })
    }

    /// Starts the jobs that store, fetch, check and delete content.
    fn start_content_jobs(
        self: &Arc<Self>,
        slow_period: Duration,
        scrub_interval: Duration,
    ) -> io::Result<()> {
        self.start_periodic(slow_period, "files-keep", |files| {
            files.retention.keep_open_versions()
        })?;
        let reclaim_periods =
            || RECLAIM_PERIOD_MIN.min(slow_period)..=RECLAIM_PERIOD_MAX.min(slow_period);
        self.start_adaptive(reclaim_periods(), "files-pack", |files| files.packer.pack())?;
        let mut expirer = Expirer::default();
        self.start_adaptive(reclaim_periods(), "files-expire", move |files| {
            expirer.run_round(&files.context.tree, &files.context.queue, &files.open_files)
        })?;
        self.start_adaptive(reclaim_periods(), "files-pace", |files| {
            files.context.tree.adjust_throttle()
        })?;
        let mut fetch_state = FetchJobState::default();
        self.start_periodic(FETCH_PERIOD, "files-fetch", move |files| {
            files.fetcher.run_round(&mut fetch_state)
        })?;
        let mut sweeper = Sweeper::default();
        self.start_adaptive(reclaim_periods(), "files-sweep", move |files| {
            sweeper.sweep(&files.context.tree, &files.open_files)
        })?;
        if !scrub_interval.is_zero() {
            let mut scrubber = Scrubber::default();
            self.start_periodic(slow_period.min(scrub_interval), "files-scrub", move |files| {
                scrubber.scrub(
                    &files.context.tree,
                    files.fetcher.block_status().bytes,
                    scrub_interval,
                )
            })?;
        }
        Ok(())
    }

    /// Starts a job with a fixed period.
    fn start_periodic(
        self: &Arc<Self>,
        period: Duration,
        name: &'static str,
        job: impl FnMut(&Self) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.start_adaptive(period..=period, name, job)
    }

    /// Starts a job that rests for ten times as long as its last round took, within the bounds of `periods`. It ends
    /// when the node has stopped or `self` is dropped.
    fn start_adaptive(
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
