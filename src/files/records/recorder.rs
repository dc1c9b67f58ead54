//! Makes a change a record where that is possible, and a transaction of the tree elsewhere.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::committer::Committer;
use super::own_record::{Promise, Writer};
use super::reservations::{Need, RESERVED_NUMBERS, Reservations};
use crate::error::Result;
use crate::lock_check::LockCheck;
use crate::queue::{CommitQueue, Kind};
use crate::tables::{FileId, Tables};
use crate::tree::Tree;
use crate::verdict_wait::VerdictWait;
use litefs_py_base::applications::is_within;

/// Rule 136: with write-behind, a call waits for its record if older ones have waited for this long, or are this large.
const BEHIND_TIME_MAX: Duration = Duration::from_millis(100);
const BEHIND_BYTES_MAX: usize = 1 << 20;

/// What a change concerns, and what its caller expects.
pub struct Scope<'a> {
    /// The directories whose names it changes, or the entry that it changes.
    pub entries: &'a [FileId],
    pub kind: Kind,
    /// `Behind` counts only if the application has write-behind.
    pub promise: Promise,
    /// The numbers that it draws must be higher than this.
    pub above: i64,
}

impl<'a> Scope<'a> {
    pub fn of(entries: &'a [FileId], kind: Kind) -> Self {
        Self { entries, kind, promise: Promise::Behind, above: 0 }
    }
}

/// It makes one record at a time, and draws their numbers.
pub struct Recorder {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    committer: Arc<Committer>,
    /// It is locked while a record is made.
    reservations: Mutex<Reservations>,
    reserving: tokio::sync::Mutex<()>,
    /// The directories of the applications that have write-behind.
    behind: Mutex<BTreeSet<String>>,
}

/// A change across the border of a directory is under way. Its transaction has all records that were begun before.
struct Crossing<'a>(&'a Mutex<Reservations>);

impl<'a> Crossing<'a> {
    fn begin(reservations: &'a Mutex<Reservations>) -> Self {
        reservations.lock().begin_crossing();
        Self(reservations)
    }
}

impl Drop for Crossing<'_> {
    fn drop(&mut self) {
        self.0.lock().end_crossing();
    }
}

impl Recorder {
    pub fn new(tree: &Arc<Tree>, queue: &Arc<CommitQueue>, committer: &Arc<Committer>) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            committer: Arc::clone(committer),
            reservations: Mutex::default(),
            reserving: tokio::sync::Mutex::default(),
            behind: Mutex::default(),
        }
    }

    pub fn set_write_behind(&self, directory: &str, is_on: bool) {
        let mut behind = self.behind.lock();
        if is_on {
            behind.insert(directory.to_owned());
        } else {
            behind.remove(directory);
        }
    }

    /// This node as the sole writer of the directory in which an entry lies.
    pub fn writer_of(&self, entry: FileId) -> Option<Writer> {
        let cluster = self.tree.databases.cluster();
        if cluster.applications().is_empty() {
            return None;
        }
        let path = self.tree.path(entry).ok()?;
        let epoch = cluster.own_epoch(&path)?;
        let directory = cluster.applications().owner_of(&path)?.1.options.directory.clone();
        Some(Writer { directory, epoch })
    }

    /// Makes a change, for which `work` uses only [`Tables::perform`]. In the directory of a running application it
    /// becomes a record, and with write-behind this returns before a quorum has that. Rule 144: after an error,
    /// nothing is changed.
    pub async fn change<T: Send + 'static>(
        &self,
        scope: Scope<'_>,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let writers: BTreeSet<_> =
            scope.entries.iter().map(|entry| self.writer_of(*entry)).collect();
        let _crossing = (writers.len() > 1).then(|| Crossing::begin(&self.reservations));
        if let Some(Some(writer)) = writers.first() {
            let wait = VerdictWait::in_directory(&self.tree);
            // Rule 145: a record cannot be taken back, so none is made that would keep its directory waiting for a quorum.
            if !self.may_be_behind(writer) {
                self.tree.databases.cluster().confirm_quorum().await?;
            }
            if let Some((value, awaited)) = self.make_record(writer, &scope, &work).await? {
                if let Some(number) = awaited {
                    wait.repeat(|| self.committer.commit_up_to(writer, number)).await?;
                }
                return Ok(value);
            }
        }
        self.queue.change_for_caller(scope.kind, work).await
    }

    /// Like [`Self::change`], but returns `None` without any effect if the change needs a transaction. After an error,
    /// the record may still be committed.
    pub async fn record<T>(
        &self,
        writer: &Writer,
        scope: &Scope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<T>> {
        let Some((value, awaited)) = self.make_record(writer, scope, work).await? else {
            return Ok(None);
        };
        if let Some(number) = awaited {
            self.committer.commit_up_to(writer, number).await?;
        }
        Ok(Some(value))
    }

    /// Also returns the record's number if the call has to wait for it.
    async fn make_record<T>(
        &self,
        writer: &Writer,
        scope: &Scope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<(T, Option<i64>)>> {
        if !self.tree.databases.cluster().hears_majority() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        self.reserve(writer, scope.above).await?;
        LockCheck::of_call_now()?;
        let promise = match scope.promise {
            Promise::Behind if !self.may_be_behind(writer) => Promise::Awaited,
            promise => promise,
        };
        let Some((value, number)) = self.try_to_record(writer, scope, promise, work)? else {
            return Ok(None);
        };
        if promise == Promise::Behind {
            self.committer.commit_soon(writer);
        }
        Ok(Some((value, (promise == Promise::Awaited).then_some(number))))
    }

    fn may_be_behind(&self, writer: &Writer) -> bool {
        self.behind.lock().contains(&writer.directory)
            && self.committer.uncommitted_of(writer).is_none_or(|earlier| {
                earlier.bytes() < BEHIND_BYTES_MAX
                    && earlier.age().is_none_or(|age| age < BEHIND_TIME_MAX)
            })
    }

    fn try_to_record<T>(
        &self,
        writer: &Writer,
        scope: &Scope<'_>,
        promise: Promise,
        work: &dyn Fn(&Tables<'_>) -> Result<T>,
    ) -> Result<Option<(T, i64)>> {
        let mut reservations = self.reservations.lock();
        let Some(numbers) = reservations.numbers(self.need(writer, scope.above)) else {
            return Ok(None);
        };
        let work_within = |tables: &Tables<'_>| {
            for entry in scope.entries {
                if !tables
                    .entries()
                    .path(*entry)
                    .is_ok_and(|path| is_within(&path, writer.directory.as_bytes()))
                {
                    return Ok(None);
                }
            }
            work(tables).map(Some)
        };
        self.tree.record(writer, numbers, (promise, scope.kind.reserve_bytes()), &work_within)
    }

    fn need<'a>(&self, writer: &'a Writer, above: i64) -> Need<'a> {
        Need { writer, above, failed_commits: self.tree.failed_commits() }
    }

    async fn reserve(&self, writer: &Writer, above: i64) -> Result<()> {
        if !self.reservations.lock().drop_unless_met(self.need(writer, above)) {
            return Ok(());
        }
        // Each reservation raises the mark above all earlier ones, so only one may be under way.
        let _alone = self.reserving.lock().await;
        let need = self.need(writer, above);
        if !self.reservations.lock().drop_unless_met(need) {
            return Ok(());
        }
        let directory = writer.directory.clone();
        let draw = move |tables: &Tables<'_>| {
            let numbers = tables.transaction().next_numbers(RESERVED_NUMBERS)?;
            // A batch from before a power loss may still be on its way, and this node no longer knows its records.
            tables.marks().raise(tables.node(), &directory, numbers.start - 1).map(|()| numbers)
        };
        let numbers = self.queue.submit(Kind::Small, draw).await?;
        self.reservations.lock().add(need, numbers);
        Ok(())
    }
}
