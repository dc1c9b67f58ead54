//! Replicates a change of the files as a record where that is possible, and as a transaction of the tree elsewhere.
//!
//! The *tree* is the replicated SQLite database of all ordinary files. A *record* is a small description of a change,
//! which needs no transaction of the tree. Only a [`SoleWriter`] can make one: the node that runs the application which
//! owns the directory, during one period of that right (an *epoch*). With *write-behind*, a setting of the application,
//! the call returns before a quorum has its record.
//!
//! Ids, versions and the numbers of records all come from one counter in the tree. A record cannot raise that counter,
//! so the [`Recorder`] takes them from [`Reservations`], ranges that an earlier transaction has allocated.
//!
//! # Rules
//!
//! - **Write-behind is bounded.** With write-behind, a record is sent after 20 ms. A call waits for its own record if
//!   earlier ones have waited for 100 ms, or have 1 MiB. Space is checked before the answer. Without it, a partitioned
//!   node acknowledges seconds of work.
//! - **A record fits every possible tree.** No record is made while a change crosses the border of its directory, or
//!   while the outcome of a transaction of its node is open. Without it, a `mkdir` times out and is committed after
//!   all, and the record of the retry no longer fits the tree.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::committer::Committer;
use super::record::{Durability, SoleWriter};
use crate::error::Result;
use crate::lost_locks::LockCheck;
use crate::queue::{ChangeKind, CommitQueue};
use crate::tables::{FileId, Tables};
use crate::tree::Tree;
use crate::waiting::VerdictWait;
use litefs_py_base::applications::is_within;

/// Even with write-behind, a call waits for its record if older ones have waited for this long, or are this large.
const BEHIND_TIME_MAX: Duration = Duration::from_millis(100);
const BEHIND_BYTES_MAX: usize = 1 << 20;

/// What a change concerns, and what its caller expects.
pub struct ChangeScope<'a> {
    /// The directories whose names it changes, or the entry that it changes.
    pub entries: &'a [FileId],
    /// It decides how much free disk space the change needs.
    pub kind: ChangeKind,
    /// When a quorum must have the record. `Behind` counts only if the application has write-behind.
    pub durability: Durability,
    /// The numbers that the change allocates must be higher than this, such as the version that it replaces.
    pub above: i64,
}

impl<'a> ChangeScope<'a> {
    /// Returns the scope of an ordinary call, which may use write-behind.
    pub fn new(entries: &'a [FileId], kind: ChangeKind) -> Self {
        Self { entries, kind, durability: Durability::Behind, above: 0 }
    }
}

/// Turns changes into records, one at a time, and reserves their numbers.
pub struct Recorder {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    committer: Arc<Committer>,
    /// This mutex is held while a record is made.
    reservations: Mutex<Reservations>,
    /// This mutex is held while a transaction reserves new numbers.
    reserving: tokio::sync::Mutex<()>,
    /// The directories of the applications that have write-behind.
    behind: Mutex<BTreeSet<String>>,
}

/// A guard that stops new records while a change crosses the border of an application's directory. The transaction of
/// that change includes all records that were begun before.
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

    /// Returns this node's role as the sole writer of the directory in which an entry lies, or `None` if it is not
    /// that.
    pub fn writer_of(&self, entry: FileId) -> Option<SoleWriter> {
        let cluster = self.tree.databases.cluster();
        if cluster.applications().is_empty() {
            return None;
        }
        let path = self.tree.path(entry).ok()?;
        let epoch = cluster.own_epoch(&path)?;
        let directory = cluster.applications().owner_of(&path)?.1.options.directory.clone();
        Some(SoleWriter { directory, epoch })
    }

    /// Makes the change that a program has asked for. `work` must change the tree only through [`Tables::perform`].
    ///
    /// If this node is the sole writer of all entries in `scope`, the change becomes a record, and otherwise a
    /// transaction. Unless write-behind applies, the call waits for the outcome, even through an outage, because the
    /// program takes an error to mean that nothing has changed.
    pub async fn change<T: Send + 'static>(
        &self,
        scope: ChangeScope<'_>,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let writers: BTreeSet<_> =
            scope.entries.iter().map(|entry| self.writer_of(*entry)).collect();
        // During a crossing no record gets numbers, so such a change always falls through to the transaction.
        let _crossing = (writers.len() > 1).then(|| Crossing::begin(&self.reservations));
        if let Some(Some(writer)) = writers.first() {
            let wait = VerdictWait::in_directory(&self.tree);
            // A record cannot be taken back, and the kernel keeps the directory locked while the call waits for it. So
            // none is made unless a quorum has just answered.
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
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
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

    /// Makes the record, and returns the result of `work`, with the record's number if the call has to wait for it.
    /// `None` means that nothing has happened, and the change needs a transaction.
    async fn make_record<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<(T, Option<i64>)>> {
        if !self.tree.databases.cluster().hears_majority() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        self.reserve(writer, scope.above).await?;
        LockCheck::check_current_call()?;
        let durability = match scope.durability {
            Durability::Behind if !self.may_be_behind(writer) => Durability::Awaited,
            durability => durability,
        };
        let Some((value, number)) = self.try_to_record(writer, scope, durability, work)? else {
            return Ok(None);
        };
        if durability == Durability::Behind {
            self.committer.commit_soon(writer);
        }
        Ok(Some((value, (durability == Durability::Awaited).then_some(number))))
    }

    /// Whether the application has write-behind, and its uncommitted records are within the limits for that.
    fn may_be_behind(&self, writer: &SoleWriter) -> bool {
        self.behind.lock().contains(&writer.directory)
            && self.committer.uncommitted_of(writer).is_none_or(|earlier| {
                earlier.bytes() < BEHIND_BYTES_MAX
                    && earlier.age().is_none_or(|age| age < BEHIND_TIME_MAX)
            })
    }

    /// Runs `work` with reserved numbers, and returns its result with the record's number. `None` means that no numbers
    /// are available, that an entry has left the writer's directory, or that the tree has declined the record.
    fn try_to_record<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        durability: Durability,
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
        self.tree.record(writer, numbers, (durability, scope.kind.reserve_bytes()), &work_within)
    }

    fn need<'a>(&self, writer: &'a SoleWriter, above: i64) -> NumbersNeeded<'a> {
        NumbersNeeded { writer, above, failed_commits: self.tree.failed_commits() }
    }

    /// Makes sure that the writer has enough numbers above `above`, and commits a new reservation otherwise.
    async fn reserve(&self, writer: &SoleWriter, above: i64) -> Result<()> {
        if !self.reservations.lock().drop_unless_met(self.need(writer, above)) {
            return Ok(());
        }
        // Each reservation raises the tree's *mark*, the number up to which this node's records count as done, above
        // all earlier reservations. So only one may be under way.
        let _alone = self.reserving.lock().await;
        let need = self.need(writer, above);
        if !self.reservations.lock().drop_unless_met(need) {
            return Ok(());
        }
        let directory = writer.directory.clone();
        let draw = move |tables: &Tables<'_>| {
            let numbers = tables.transaction().next_numbers(RESERVED_NUMBERS)?;
            // Raising the mark voids any records from before a power loss, which may still be on their way to the log,
            // and which this node has forgotten.
            tables.marks().raise(tables.node(), &directory, numbers.start - 1).map(|()| numbers)
        };
        let numbers = self.queue.submit(ChangeKind::Small, draw).await?;
        self.reservations.lock().add(need, numbers);
        Ok(())
    }
}

/// How many numbers one transaction reserves, and how many one record may need.
pub const RESERVED_NUMBERS: i64 = 8192;
const RECORD_NUMBERS_MAX: i64 = 512;

/// What the next record requires of a reservation.
#[derive(Clone, Copy)]
pub struct NumbersNeeded<'a> {
    pub writer: &'a SoleWriter,
    /// The numbers must be higher than this.
    pub above: i64,
    /// How many transactions of this daemon have timed out without an outcome so far. A reservation from before the
    /// last of them is unusable.
    pub failed_commits: u64,
}

/// The unused numbers of one directory, and the circumstances under which they were reserved.
struct Reservation {
    epoch: u64,
    numbers: Range<i64>,
    failed_commits: u64,
}

/// The numbers that transactions of the tree have reserved for this node's next records.
///
/// A record gets none while a change crosses the border of a directory, or after a transaction of this node whose
/// outcome is open. The next reservation settles that transaction, because it either follows it or outdates it.
#[derive(Default)]
pub struct Reservations {
    by_directory: BTreeMap<String, Reservation>,
    /// How many changes across a border are under way.
    crossings: usize,
}

impl Reservations {
    /// Stores a new reservation. `need` must be from before the transaction that has reserved the numbers.
    pub fn add(&mut self, need: NumbersNeeded<'_>, numbers: Range<i64>) {
        let reservation =
            Reservation { epoch: need.writer.epoch, numbers, failed_commits: need.failed_commits };
        self.by_directory.insert(need.writer.directory.clone(), reservation);
    }

    /// Drops the directory's reservation unless it meets `need`. Returns whether a new one is needed, and then no
    /// record is made until that is there.
    pub fn drop_unless_met(&mut self, need: NumbersNeeded<'_>) -> bool {
        let is_met = self.by_directory.get(&need.writer.directory).is_some_and(|reserved| {
            reserved.epoch == need.writer.epoch
                && reserved.numbers.start > need.above
                && reserved.numbers.end - reserved.numbers.start >= RECORD_NUMBERS_MAX
                && reserved.failed_commits == need.failed_commits
        });
        if !is_met {
            self.by_directory.remove(&need.writer.directory);
        }
        !is_met
    }

    /// Returns the numbers for the next record, or `None` if no record may be made now.
    pub fn numbers(&mut self, need: NumbersNeeded<'_>) -> Option<&mut Range<i64>> {
        if self.crossings > 0 || self.drop_unless_met(need) {
            return None;
        }
        self.by_directory.get_mut(&need.writer.directory).map(|reserved| &mut reserved.numbers)
    }

    pub fn begin_crossing(&mut self) {
        self.crossings += 1;
    }

    pub fn end_crossing(&mut self) {
        self.crossings -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_record_is_made_beside_a_transaction_that_it_may_not_fit() {
        let writer = SoleWriter { directory: "web".into(), epoch: 7 };
        let later = SoleWriter { epoch: 8, ..writer.clone() };
        let need = NumbersNeeded { writer: &writer, above: 0, failed_commits: 0 };
        let mut reservations = Reservations::default();
        for other in [
            NumbersNeeded { failed_commits: 1, ..need },
            NumbersNeeded { above: 100, ..need },
            NumbersNeeded { writer: &later, ..need },
        ] {
            reservations.add(need, 100..1000);
            reservations.begin_crossing();
            assert_eq!(reservations.numbers(need), None);
            reservations.end_crossing();
            assert_eq!(reservations.numbers(need), Some(&mut (100..1000)));
            assert_eq!(reservations.numbers(other), None);
            assert_eq!(
                reservations.numbers(need),
                None,
                "the next reservation raises the mark above these numbers"
            );
        }
    }
}
