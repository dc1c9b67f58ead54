//! Makes a change a record where that is possible, and a transaction of the tree elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::committer::Committer;
use super::own::{Promise, Writer};
use crate::error::Result;
use crate::queue::{CommitQueue, Kind};
use crate::tables::{FileId, Tables};
use crate::tree::Tree;
use litefs_py_base::applications::is_within;

/// How many numbers one transaction draws for later records, and how many one record may need.
const RESERVED_NUMBERS: i64 = 8192;
const RECORD_NUMBERS_MAX: i64 = 512;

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

/// Numbers that a transaction of the tree has drawn for the records of one epoch.
struct Reservation {
    epoch: u64,
    numbers: Range<i64>,
    /// [`Tree::failed_commits`] before that transaction.
    failed_commits: u64,
}

/// Rule 137: a record must fit every tree that can still be committed. So none is made while a change crosses the border of
/// a directory, or after a transaction of this node whose outcome is open. Reserving numbers settles such a transaction.
pub struct Recorder {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    committer: Arc<Committer>,
    /// By directory. It is locked while a record is made.
    reservations: Mutex<BTreeMap<String, Reservation>>,
    reserving: tokio::sync::Mutex<()>,
    crossings: AtomicUsize,
    /// The directories of the applications that have write-behind.
    behind: Mutex<BTreeSet<String>>,
}

struct Crossing<'a>(&'a AtomicUsize);

impl Drop for Crossing<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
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
            crossings: AtomicUsize::new(0),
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
        let shared = self.tree.databases.shared();
        if shared.applications.borrow().is_empty() {
            return None;
        }
        let path = self.tree.path(entry).ok()?;
        let epoch = shared.own_epoch(&path)?;
        let directory = shared.applications.borrow().owner_of(&path)?.1.options.directory.clone();
        Some(Writer { directory, epoch })
    }

    /// Makes a change, for which `work` uses only [`Tables::perform`].
    pub async fn change<T: Send + 'static>(
        &self,
        scope: Scope<'_>,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let writers: BTreeSet<_> =
            scope.entries.iter().map(|entry| self.writer_of(*entry)).collect();
        let _crossing = (writers.len() > 1).then(|| {
            // A record that is being made is finished first, so the transaction has it.
            let _reservations = self.reservations.lock();
            self.crossings.fetch_add(1, Ordering::SeqCst);
            Crossing(&self.crossings)
        });
        if let Some(Some(writer)) = writers.first()
            && let Some(value) = self.record(writer, &scope, &work).await?
        {
            return Ok(value);
        }
        self.queue.change(scope.kind, work).await
    }

    /// Like [`Self::change`], but returns `None` without any effect if the change needs a transaction.
    pub async fn record<T>(
        &self,
        writer: &Writer,
        scope: &Scope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<T>> {
        if !self.tree.own_records.has_journal() || !self.tree.databases.hears_majority() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        self.reserve(writer, scope.above).await?;
        let promise = match scope.promise {
            Promise::Behind if !self.may_be_behind(writer) => Promise::Awaited,
            promise => promise,
        };
        let Some((value, number)) = self.try_to_record(writer, scope, promise, work)? else {
            return Ok(None);
        };
        match promise {
            Promise::Awaited => self.committer.commit_up_to(writer, number).await?,
            Promise::Behind => self.committer.commit_soon(),
            Promise::Later => {}
        }
        Ok(Some(value))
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
        let reservation = reservations
            .get_mut(&writer.directory)
            .filter(|it| self.is_usable(it, writer, scope.above));
        let Some(reservation) = reservation.filter(|_| self.crossings.load(Ordering::SeqCst) == 0)
        else {
            return Ok(None);
        };
        let work_within = |tables: &Tables<'_>| {
            for entry in scope.entries {
                if !tables
                    .path(*entry)
                    .is_ok_and(|path| is_within(&path, writer.directory.as_bytes()))
                {
                    return Ok(None);
                }
            }
            work(tables).map(Some)
        };
        self.tree.record(
            writer,
            &mut reservation.numbers,
            (promise, scope.kind.reserve_bytes()),
            &work_within,
        )
    }

    fn is_usable(&self, reservation: &Reservation, writer: &Writer, above: i64) -> bool {
        let Reservation { epoch, numbers, failed_commits } = reservation;
        *epoch == writer.epoch
            && numbers.start > above
            && numbers.end - numbers.start >= RECORD_NUMBERS_MAX
            && *failed_commits == self.tree.failed_commits()
    }

    /// Drops a reservation that is not usable, so that no record is made while the next one is under way.
    fn needs_reservation(&self, writer: &Writer, above: i64) -> bool {
        let mut reservations = self.reservations.lock();
        let is_usable =
            reservations.get(&writer.directory).is_some_and(|it| self.is_usable(it, writer, above));
        if !is_usable {
            reservations.remove(&writer.directory);
        }
        !is_usable
    }

    async fn reserve(&self, writer: &Writer, above: i64) -> Result<()> {
        if !self.needs_reservation(writer, above) {
            return Ok(());
        }
        let _alone = self.reserving.lock().await;
        if !self.needs_reservation(writer, above) {
            return Ok(());
        }
        let directory = writer.directory.clone();
        let draw = move |tables: &Tables<'_>| {
            let numbers = tables.next_numbers(RESERVED_NUMBERS)?;
            // A batch from before a power loss may still be on its way, and this node no longer knows its records.
            tables.raise_mark(tables.node, &directory, numbers.start - 1).map(|()| numbers)
        };
        let failed_commits = self.tree.failed_commits();
        let numbers = self.queue.submit(Kind::Small, draw).await?;
        let reservation = Reservation { epoch: writer.epoch, numbers, failed_commits };
        self.reservations.lock().insert(writer.directory.clone(), reservation);
        Ok(())
    }
}
