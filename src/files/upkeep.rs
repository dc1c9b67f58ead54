//! What is done for the files without any program asking. Each job has a thread, so that a large file delays no lease.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::executor::block_on;

use super::error::{FileError, Result};
use super::fetching::Rounds;
use super::open::OpenFile;
use super::queue::Kind;
use super::records::{FOLD_PERIOD, FoldTimer};
use super::salvage::follow_packing;
use super::scrubbing::Scrubber;
use super::state::Files;
use super::tables::{ExpiryTimers, HOLE, Tables, block_of};
use super::writeback::MAPPINGS_PERIOD;
use litefs_py_base::{DatabaseName, Position, panics};

const FETCH_PERIOD: Duration = Duration::from_secs(1);
const COMMIT_TIMES_PERIOD: Duration = Duration::from_secs(2);

/// How many expired rows one transaction deletes.
const EXPIRED_AT_ONCE: usize = 256;

impl Files {
    /// The threads end with the node. `scrub_interval`: how often all blocks are read; zero for never.
    pub fn start(self: &Arc<Self>, scrub_interval: Duration) -> io::Result<()> {
        let tidy_period = self.tree.expiry / 12;
        let cache = Arc::downgrade(&self.cache);
        let revoke = Box::new(move |keys: &[u64]| cache.upgrade()?.revoke_cached(keys));
        // It is set once.
        let _ = self.tree.databases.announcements.on_hearing.set(revoke);
        let me = Arc::downgrade(self);
        self.tree.databases.share_names_with_files(Box::new(move |name| {
            me.upgrade().is_some_and(|files| files.is_written(name))
        }));
        let me = Arc::downgrade(self);
        std::thread::Builder::new()
            .name("files-writeback".into())
            .spawn(panics::watch(|| block_on(Self::write_back(me))))?;
        self.committer.start()?;
        let mut timer = FoldTimer::default();
        self.every(FOLD_PERIOD, "files-fold", move |files| {
            files.fence_lost_versions()?;
            timer.fold_if_due(&files.tree, &files.queue)
        })?;
        self.every(MAPPINGS_PERIOD, "files-mappings", Self::write_back_mappings)?;
        let mut seen = BTreeMap::new();
        self.every(self.leases.period(), "files-leases", move |files| {
            block_on(files.leases.maintain_leases(&mut seen))
        })?;
        self.every(tidy_period, "files-keep", Self::keep_open_versions)?;
        self.every(tidy_period, "files-pack", Self::pack)?;
        let mut rounds = Rounds::default();
        self.every(FETCH_PERIOD, "files-fetch", move |files| {
            files.fetcher.fetch_blocks(&mut rounds)
        })?;
        let mut last_sweep = None;
        self.every(tidy_period, "files-sweep", move |files| files.sweep_blocks(&mut last_sweep))?;
        if !scrub_interval.is_zero() {
            let mut scrubber = Scrubber::default();
            self.every(tidy_period.min(scrub_interval), "files-scrub", move |files| {
                scrubber.scrub(&files.tree, files.fetcher.block_status().bytes, scrub_interval)
            })?;
        }
        let mut asked = BTreeMap::new();
        self.every(COMMIT_TIMES_PERIOD, "files-times", move |files| {
            files.ask_commit_times(&mut asked)
        })?;
        let mut timers = ExpiryTimers::default();
        let mut checked = BTreeSet::new();
        self.every(tidy_period, "files-tidy", move |files| {
            files.expire(&mut timers)?;
            files.tidy(&mut checked)
        })
    }

    fn every(
        self: &Arc<Self>,
        period: Duration,
        name: &'static str,
        mut job: impl FnMut(&Self) -> Result<()> + Send + 'static,
    ) -> io::Result<()> {
        let me = Arc::downgrade(self);
        let run = move || {
            let mut has_failed = false;
            while let Some(files) = me.upgrade().filter(|files| !files.tree.is_stopped()) {
                let began = Instant::now();
                // After a panic, whose message is already in the log, the job is retried like one that has failed.
                let ended = catch_unwind(AssertUnwindSafe(|| job(&files)));
                let ended = ended.unwrap_or_else(|_| Err(io::Error::other("it panicked").into()));
                let failure = ended.err().filter(FileError::is_worth_logging);
                if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(job = name, %error, "a background job for files has failed, and will be retried");
                }
                has_failed = failure.is_some();
                drop(files);
                // A large file that finds no room must not keep a processor busy.
                std::thread::sleep(if has_failed {
                    period.max((began.elapsed() * 10).min(Duration::from_mins(1)))
                } else {
                    period
                });
            }
        };
        std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
    }

    /// Learns from the other nodes when the databases were changed that came in a snapshot. `asked`: the position of
    /// each at which all nodes have answered.
    fn ask_commit_times(&self, asked: &mut BTreeMap<DatabaseName, Position>) -> Result<()> {
        let databases = &self.tree.databases;
        asked.retain(|name, _| databases.find(name).is_some());
        for database in databases.all() {
            let position = database.store().position();
            let is_settled =
                position == Position::EMPTY || asked.get(&database.name) == Some(&position);
            if is_settled || database.name.is_tree() || database.commit_time().is_some() {
                continue;
            }
            if !databases.hears_majority() || self.tree.is_stopped() {
                break;
            }
            if databases.ask_commit_time(&database)? {
                asked.insert(database.name.clone(), position);
            }
        }
        Ok(())
    }

    /// Keeps the content that only programs on this node still read. It copies pieces before they expire, and postpones
    /// the expiry of blocks.
    fn keep_open_versions(&self) -> Result<()> {
        let keep = |open: &OpenFile| {
            let sent = {
                let draft = open.draft.lock();
                let is_slow = draft.changed_at.is_none_or(|at| at.elapsed() > self.tree.expiry / 4);
                if is_slow && !draft.state.is_overdue {
                    draft.sent.blocks()
                } else {
                    BTreeSet::new()
                }
            };
            if !sent.is_empty() {
                block_on(self.sender.renew_blocks(sent))?;
            }
            let Ok(writer) = open.writer.try_lock() else { return Ok(()) };
            if follow_packing(&self.tree, open)? && self.tree.named(open.instance.file)?.is_some() {
                return Ok(());
            }
            let pieces = open.draft.lock().pieces.clone();
            let mut blocks: BTreeMap<_, _> =
                pieces.iter().filter_map(|id| Some((block_of(*id)?.0, *id))).collect();
            blocks.retain(|_, id| {
                self.tree.read(|tables| tables.pieces().uses(*id)).is_ok_and(|uses| uses == Some(0))
            });
            // A learner cannot change the tree, so it copies blocks, too.
            let renews = self.tree.check_writable().is_ok();
            for (index, id) in pieces.into_iter().enumerate().filter(|(_, id)| *id > HOLE) {
                let expires = match block_of(id) {
                    Some((block, _)) => !renews && blocks.contains_key(&block),
                    None => self.tree.read(|tables| tables.pieces().uses(id))? == Some(0),
                };
                if expires {
                    self.tree.fetch_piece(id)?;
                    open.draft.lock().make_local(&self.tree, index)?;
                }
            }
            drop(writer);
            if renews && !blocks.is_empty() {
                block_on(self.sender.renew_blocks(blocks.into_keys().collect()))?;
            }
            Ok(())
        };
        let kept: Vec<Result<()>> = self.open_files.all().iter().map(|open| keep(open)).collect();
        kept.into_iter().collect()
    }

    /// Rule 74. Only the leader deletes, but all nodes run the timers, so that a change of leader does not restart them.
    fn expire(&self, timers: &mut ExpiryTimers) -> Result<()> {
        // Without a quorum nobody could renew.
        if !self.tree.exists() || !self.tree.databases.hears_majority() {
            *timers = ExpiryTimers::default();
            return Ok(());
        }
        let unused = self.tree.read(|tables| tables.unused_rows().all())?;
        let expired = timers.update(&unused, Instant::now(), self.tree.expiry);
        for rows in expired.chunks(EXPIRED_AT_ONCE).take_while(|_| self.tree.leads()) {
            let rows = rows.to_vec();
            let delete = move |tables: &Tables<'_>| {
                rows.iter().try_for_each(|row| tables.unused_rows().expire(*row))
            };
            block_on(self.queue.submit(Kind::Small, delete))?;
        }
        Ok(())
    }

    /// On the leader. `checked`: the databases whose directories it has seen.
    fn tidy(&self, checked: &mut BTreeSet<DatabaseName>) -> Result<()> {
        if !self.tree.leads() {
            return Ok(());
        }
        while self.tree.read(|tables| tables.pages().has_some_to_give_back())? {
            block_on(self.queue.submit(Kind::Small, |tables| tables.pages().give_back()))?;
        }
        let all: BTreeSet<_> = self.tree.databases_below(b"")?.into_iter().collect();
        // A backup may have a database that is newer than its tree.
        let made: Vec<_> = all.difference(checked).map(|name| self.make_folder_of(name)).collect();
        made.into_iter().collect::<Result<()>>().map(|()| *checked = all)
    }

    /// Makes the directories of a database that no program has created. Blocks.
    pub fn make_folder_of(&self, database: &DatabaseName) -> Result<()> {
        let folder = database.split().0.as_bytes();
        if folder.is_empty() || self.entry_at(folder)?.is_some_and(|entry| entry.is_folder()) {
            return Ok(());
        }
        let database = database.clone();
        block_on(self.change(Kind::Small, move |files, tables| {
            match files.tree.databases.find(&database) {
                Some(_) => tables
                    .entries()
                    .make_folders(database.split().0.as_bytes(), files.folder_defaults())
                    .map(drop),
                None => Ok(()),
            }
        }))
    }

    /// Whether an import under this name would hide a file, or lie below one.
    pub fn is_in_the_way(&self, database: &DatabaseName) -> Result<bool> {
        let path = database.as_str();
        for (end, _) in path.match_indices('/') {
            let folder = &path.as_bytes()[..end];
            if self.tree.database_at(folder)?.is_some()
                || self.entry_at(folder)?.is_some_and(|entry| !entry.is_folder())
            {
                return Ok(true);
            }
        }
        Ok(database.is_tree()
            || self
                .entry_at(path.as_bytes())?
                .is_some_and(|entry| (entry.size > 0 && !entry.is_tombstone()) || !entry.is_file()))
    }
}
