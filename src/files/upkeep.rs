//! What is done for the files without any program asking. Each job has a thread, so that a large file delays no lease.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::executor::block_on;

use super::commit_times::CommitTimes;
use super::error::Result;
use super::expiring::Expirer;
use super::fetching::Rounds;
use super::lost_holders::end_holder;
use super::records::{FOLD_PERIOD, FoldTimer};
use super::scrubbing::Scrubber;
use super::state::Files;
use super::sweeping::Sweeper;
use super::tidying::Tidier;
use super::writeback::{MAPPINGS_PERIOD, Writeback};
use litefs_py_base::panics;
use litefs_py_supervision::Job;

const FETCH_PERIOD: Duration = Duration::from_secs(1);

/// The period of the jobs on which the room on the disks depends, while they have little to do.
const ROOM_PERIOD: Duration = Duration::from_secs(1);
const COMMIT_TIMES_PERIOD: Duration = Duration::from_secs(2);

impl Files {
    /// The threads end with the node. `scrub_interval`: how often all blocks are read; zero for never.
    pub fn start(self: &Arc<Self>, scrub_interval: Duration) -> io::Result<()> {
        let tidy_period = self.tree.expiry / 12;
        let cache = Arc::downgrade(&self.cache);
        let revoke = Box::new(move |keys: &[u64]| cache.upgrade()?.revoke_cached(keys));
        self.tree.databases.listen_to_announcements(revoke);
        let to_database = Arc::downgrade(&self.to_database);
        self.tree.databases.ordinary_files().share_names(Box::new(move |name| {
            to_database.upgrade().is_some_and(|part| part.is_written(name))
        }));
        let writeback = Arc::downgrade(&self.writeback);
        std::thread::Builder::new()
            .name("files-writeback".into())
            .spawn(panics::watch(|| block_on(Writeback::write_back(writeback))))?;
        self.committer.send_inherited();
        let mut timer = FoldTimer::default();
        self.every(FOLD_PERIOD, "files-fold", move |files| {
            files.committer.send_stranded();
            files.epochs.fence_lost_versions()?;
            timer.fold_if_due(&files.tree, &files.queue)
        })?;
        self.every(MAPPINGS_PERIOD, "files-mappings", |files| {
            files.writeback.write_back_mappings()
        })?;
        let mut seen = BTreeMap::new();
        self.every(self.leases.period(), "files-leases", move |files| {
            let maintained = block_on(files.leases.maintain_leases(&mut seen));
            for (locker, holder) in files.leases.held().lost() {
                end_holder(&files.tree, locker, holder);
            }
            maintained
        })?;
        self.every(tidy_period, "files-keep", |files| files.retention.keep_open_versions())?;
        let often = || ROOM_PERIOD.min(tidy_period)..=(ROOM_PERIOD * 10).min(tidy_period);
        self.repeat(often(), "files-pack", |files| files.packer.pack())?;
        let mut expirer = Expirer::default();
        self.repeat(often(), "files-expire", move |files| {
            expirer.expire(&files.tree, &files.queue, &files.open_files)
        })?;
        self.repeat(often(), "files-pace", |files| files.tree.adjust_pace())?;
        let mut rounds = Rounds::default();
        self.every(FETCH_PERIOD, "files-fetch", move |files| {
            files.fetcher.fetch_blocks(&mut rounds)
        })?;
        let mut sweeper = Sweeper::default();
        self.repeat(often(), "files-sweep", move |files| {
            sweeper.sweep(&files.tree, &files.open_files)
        })?;
        if !scrub_interval.is_zero() {
            let mut scrubber = Scrubber::default();
            self.every(tidy_period.min(scrub_interval), "files-scrub", move |files| {
                scrubber.scrub(&files.tree, files.fetcher.block_status().bytes, scrub_interval)
            })?;
        }
        let mut commit_times = CommitTimes::default();
        self.every(COMMIT_TIMES_PERIOD, "files-times", move |files| commit_times.ask(&files.tree))?;
        let mut tidier = Tidier::default();
        self.every(tidy_period, "files-tidy", move |files| {
            tidier.tidy(&files.tree, &files.queue, &files.database_entries)
        })
    }

    fn every(
        self: &Arc<Self>,
        period: Duration,
        name: &'static str,
        job: impl FnMut(&Self) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.repeat(period..=period, name, job)
    }

    /// Within these `periods`, the job rests for ten times as long as it has taken.
    fn repeat(
        self: &Arc<Self>,
        periods: RangeInclusive<Duration>,
        name: &'static str,
        mut job: impl FnMut(&Self) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let me = Arc::downgrade(self);
        let work = move || {
            let files = me.upgrade().filter(|files| !files.tree.is_stopped())?;
            Some(
                job(&files)
                    .or_else(|error| if error.is_worth_logging() { Err(error) } else { Ok(()) }),
            )
        };
        let runner = Job::new(format!("the job {name}"), *periods.start());
        runner.with_period_max(*periods.end()).spawn_thread(name, work)
    }
}
