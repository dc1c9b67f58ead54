//! What is done for the files without any program asking. Each job has a thread, so that a large file delays no lease.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::open::{Change, OpenFile};
use super::state::Files;
use super::tables::{HOLE, now_ns};
use crate::core::DatabaseName;

const PUBLISH_PERIOD: Duration = Duration::from_secs(1);
const LEASE_PERIOD: Duration = Duration::from_secs(2);
const TIDY_PERIOD: Duration = Duration::from_secs(10);

impl Files {
    /// The threads end with the node.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        let me = Arc::downgrade(self);
        self.tree.databases.lie_among_files(Box::new(move |name| {
            me.upgrade().is_some_and(|files| files.is_written(name))
        }));
        let mut seen = BTreeMap::new();
        self.every(LEASE_PERIOD, "files-leases", move |files| files.tend_leases(&mut seen))?;
        self.every(PUBLISH_PERIOD, "files-publish", Self::publish_due)?;
        self.every(TIDY_PERIOD, "files-keep", Self::keep_open_versions)?;
        let mut checked = BTreeSet::new();
        self.every(TIDY_PERIOD, "files-tidy", move |files| files.tidy(&mut checked))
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
            while let Some(files) = me
                .upgrade()
                .filter(|files| !files.tree.databases.shared().stopped.load(Ordering::Acquire))
            {
                let began = Instant::now();
                // Status says when the cluster cannot be used.
                let failure = job(&files)
                    .err()
                    .filter(|error| !matches!(error, FileError::Cluster(_) | FileError::Errno(_)));
                if let Some(error) = failure.as_ref().filter(|_| !has_failed) {
                    tracing::warn!(job = name, %error, "upkeep of the files fails, and is tried again");
                }
                has_failed = failure.is_some();
                drop(files);
                // A large file that finds no room must not keep a processor busy.
                std::thread::sleep(if has_failed {
                    period.max(began.elapsed() * 10)
                } else {
                    period
                });
            }
        };
        std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
    }

    fn open_files(&self) -> Vec<Arc<OpenFile>> {
        self.open.lock().values().cloned().collect()
    }

    /// The names of the files that only this node has, because a close or a sync failed.
    pub fn unpublished(&self) -> Vec<String> {
        let one = |open: &Arc<OpenFile>| {
            let state = &open.draft.lock().state;
            let path = || {
                self.tree
                    .read(|tables| tables.path(state.entry.id))
                    .unwrap_or_else(|_| state.entry.name.clone())
            };
            (state.is_overdue && state.is_unpublished())
                .then(|| String::from_utf8_lossy(&path()).into_owned())
        };
        self.open_files().iter().filter_map(one).collect()
    }

    /// Publishes what failed closes have left, and what was appended to files that stay open.
    fn publish_due(&self) -> Result<()> {
        let mut done = Ok(());
        for open in self.open_files() {
            let state = open.draft.lock().state.clone();
            // The kernel may split one write(2) at the end of a page (`fuse_fill_write_pages`).
            let is_within_write = state.entry.size.is_multiple_of(4096)
                && (0..100_000_000).contains(&(now_ns() - state.entry.mtime_ns));
            let has_writer = state.handles.values().any(|writes| *writes);
            if (!has_writer || (state.change == Change::Appended && !is_within_write))
                && self.tree.databases.shared().group.in_touch()
            {
                done = done.and(self.publish(&open));
            }
            self.close_if_unused(open.instance);
        }
        done
    }

    /// Copies the pieces that only programs on this node still read, before they expire.
    fn keep_open_versions(&self) -> Result<()> {
        let keep = |open: &OpenFile| {
            let Some(_writer) = open.writer.try_lock() else { return Ok(()) };
            let version = open.draft.lock().state.entry.version;
            if self
                .tree
                .read(|tables| tables.entry(open.instance.file))?
                .is_some_and(|entry| entry.version == version)
            {
                return Ok(());
            }
            let pieces = open.draft.lock().pieces.clone();
            for (index, id) in pieces.into_iter().enumerate().filter(|(_, id)| *id > HOLE) {
                if self.tree.read(|tables| tables.uses(id))? == Some(0) {
                    open.draft.lock().make_local(&self.tree, index)?;
                }
            }
            Ok(())
        };
        let kept: Vec<Result<()>> = self.open_files().iter().map(|open| keep(open)).collect();
        kept.into_iter().collect()
    }

    /// On the leader. `checked`: the databases whose folders it has seen.
    #[expect(
        clippy::redundant_closure_for_method_calls,
        reason = "the method is for one lifetime only"
    )]
    fn tidy(&self, checked: &mut BTreeSet<DatabaseName>) -> Result<()> {
        if !self.tree.databases.shared().group.leadership().borrow().ready {
            return Ok(());
        }
        while self.tree.read(|tables| tables.has_expired())? {
            self.tree.change(|tables| tables.expire())?;
        }
        let all: BTreeSet<_> = self.databases_below(b"")?.into_iter().collect();
        // A backup may have a database that is newer than its tree.
        let made: Vec<_> = all.difference(checked).map(|name| self.make_folder_of(name)).collect();
        made.into_iter().collect::<Result<()>>().map(|()| *checked = all)
    }

    /// Makes the folders of a database that no program has created.
    pub fn make_folder_of(&self, database: &DatabaseName) -> Result<()> {
        let folder = database.split().0.as_bytes();
        if folder.is_empty() || self.entry_at(folder)?.is_some_and(|entry| entry.is_folder()) {
            return Ok(());
        }
        self.tree.change(|tables| match self.tree.databases.find(database) {
            Some(_) => tables.make_folders(folder, self.folder_defaults()).map(drop),
            None => Ok(()),
        })
    }

    /// Whether an import under this name would hide a file, or lie below one.
    pub fn is_in_the_way(&self, database: &DatabaseName) -> Result<bool> {
        let path = database.as_str();
        for (end, _) in path.match_indices('/') {
            let folder = &path.as_bytes()[..end];
            if self.database_at(folder)?.is_some()
                || self.entry_at(folder)?.is_some_and(|entry| !entry.is_folder())
            {
                return Ok(true);
            }
        }
        Ok(database.is_tree()
            || self
                .entry_at(path.as_bytes())?
                .is_some_and(|entry| entry.size > 0 || !entry.is_file()))
    }
}
