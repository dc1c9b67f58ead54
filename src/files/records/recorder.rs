//! Replicates a change of the files as a record where that is possible, and as a transaction of the tree elsewhere.
//!
//! The *tree* is the replicated SQLite database of all ordinary files, and a transaction of it is expensive. But an
//! *application* is a service that the cluster runs on one node at a time, for a period called an *epoch*. That node is
//! the [`SoleWriter`] of the application's directory. It can log a change there as a *record*, a small description that
//! each node replays. [`Recorder::change`] goes through these steps:
//!
//! 1. [`Recorder::writer_of`] finds out whether this node is the sole writer of all that the change concerns.
//! 2. [`Recorder::reserve`] makes sure that numbers are available. Ids, versions and the numbers of records all come
//!    from one counter in the tree. Only a transaction can raise that counter, so one reserves a range in advance.
//! 3. [`Recorder::try_to_record`] runs the change locally and makes its record. Programs on this node see it at once.
//! 4. The call waits until a quorum has the record. With *write-behind*, a setting of the application, it does not
//!    wait.
//!
//! If no record can be made, the change becomes an ordinary transaction.
//!
//! # Rules
//!
//! - **Write-behind is bounded.** With write-behind, a record is sent after 20 ms. A call waits for its own record if
//!   earlier ones have waited for 100 ms, or have 1 MiB. Space is checked before the answer. Without it, a partitioned
//!   node acknowledges seconds of work.
//! - **A record fits every possible tree.** No record is made while a transaction that may change the same directory is
//!   undecided. That is a rename or link into or out of the directory (a [`Crossing`]), or any transaction of this node
//!   that has timed out. Without it, a `mkdir` times out and is committed after all, and the record of the retry makes
//!   the same name a second time.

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
    /// When a quorum must have the record. `Behind` becomes `Awaited` unless the application has write-behind.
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

/// The result of a change that has become a record.
struct Recorded<T> {
    value: T,
    /// The record's number, if the call has to wait until a quorum has it.
    awaited_number: Option<i64>,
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
    write_behind_directories: Mutex<BTreeSet<String>>,
}

/// While this guard lives, no record is made. It is held during a change that crosses the border of an application's
/// directory, which has to be a transaction. That transaction includes all records that were begun before the guard.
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
            write_behind_directories: Mutex::default(),
        }
    }

    pub fn set_write_behind(&self, directory: &str, is_on: bool) {
        let mut directories = self.write_behind_directories.lock();
        if is_on {
            directories.insert(directory.to_owned());
        } else {
            directories.remove(directory);
        }
    }

    /// Returns the directory and the epoch of the application that owns this entry. `None` means that no application
    /// owns it, or that the application does not run on this node.
    pub fn writer_of(&self, entry: FileId) -> Option<SoleWriter> {
        let cluster = self.tree.databases.cluster();
        if cluster.applications().is_empty() {
            return None;
        }
        let path = self.tree.path(entry).ok()?;
        let epoch = cluster.own_epoch(&path)?;
        let applications = cluster.applications();
        let (_name, application) = applications.owner_of(&path)?;
        Some(SoleWriter { directory: application.options.directory.clone(), epoch })
    }

    /// Makes the change that a program has asked for. `work` must change the tree only through [`Tables::perform`],
    /// because a record has only the actions that are passed to that.
    ///
    /// If this node is the sole writer of all entries in `scope`, the change becomes a record, and otherwise a
    /// transaction. Unless write-behind applies, the call waits for the outcome, even through an outage, because the
    /// program takes an error to mean that nothing has changed.
    pub async fn change<T: Send + 'static>(
        &self,
        scope: ChangeScope<'_>,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + Sync + 'static,
    ) -> Result<T> {
        let writers: BTreeSet<Option<SoleWriter>> =
            scope.entries.iter().map(|entry| self.writer_of(*entry)).collect();
        // Entries with different writers lie on both sides of a border. The guard also makes the `make_record` below
        // return `None`, so such a change always ends in the transaction on the last line.
        let _crossing = (writers.len() > 1).then(|| Crossing::begin(&self.reservations));
        if let Some(Some(writer)) = writers.first() {
            let wait = VerdictWait::in_directory(&self.tree);
            // A record cannot be taken back, and the kernel keeps the directory locked while the call waits for it. So
            // a call that will wait first confirms that a quorum answers.
            if !self.may_write_behind(writer) {
                self.tree.databases.cluster().confirm_quorum().await?;
            }
            if let Some(Recorded { value, awaited_number }) =
                self.make_record(writer, &scope, &work).await?
            {
                if let Some(number) = awaited_number {
                    // This tries again for as long as the cluster is unavailable.
                    wait.repeat(|| self.committer.commit_up_to(writer, number)).await?;
                }
                return Ok(value);
            }
        }
        self.queue.change_for_caller(scope.kind, work).await
    }

    /// Like [`Self::change`], but returns `None` without any effect if the change needs a transaction. It also does not
    /// wait through an outage. After an error, the record may still be committed.
    pub async fn record<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<T>> {
        let Some(Recorded { value, awaited_number }) =
            self.make_record(writer, scope, work).await?
        else {
            return Ok(None);
        };
        if let Some(number) = awaited_number {
            self.committer.commit_up_to(writer, number).await?;
        }
        Ok(Some(value))
    }

    /// Reserves numbers and makes the record. `None` means that nothing has happened, and the change needs a
    /// transaction.
    async fn make_record<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<Recorded<T>>> {
        if !self.tree.databases.cluster().has_recent_quorum() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        self.reserve(writer, scope.above).await?;
        // This fails if the calling program has lost a file lock that it works under.
        LockCheck::check_current_call()?;
        let durability = match scope.durability {
            Durability::Behind if !self.may_write_behind(writer) => Durability::Awaited,
            durability => durability,
        };
        let Some((value, number)) = self.try_to_record(writer, scope, durability, work)? else {
            return Ok(None);
        };
        if durability == Durability::Behind {
            self.committer.commit_soon(writer);
        }
        let awaited_number = (durability == Durability::Awaited).then_some(number);
        Ok(Some(Recorded { value, awaited_number }))
    }

    /// Whether the application has write-behind, and its uncommitted records are within the limits for that.
    fn may_write_behind(&self, writer: &SoleWriter) -> bool {
        self.write_behind_directories.lock().contains(&writer.directory)
            && self.committer.uncommitted_of(writer).is_none_or(|earlier| {
                earlier.bytes() < BEHIND_BYTES_MAX
                    && earlier.age().is_none_or(|age| age < BEHIND_TIME_MAX)
            })
    }

    /// Runs `work` with reserved numbers, and returns its result with the record's number. `None` means that no numbers
    /// are available, that an entry has left the writer's directory, or that [`Tree::record`] has declined, for example
    /// because the epoch has ended.
    fn try_to_record<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        durability: Durability,
        work: &dyn Fn(&Tables<'_>) -> Result<T>,
    ) -> Result<Option<(T, i64)>> {
        let mut reservations = self.reservations.lock();
        let Some(numbers) = reservations.numbers(self.numbers_needed(writer, scope.above)) else {
            return Ok(None);
        };
        // A rename may have moved an entry out of the directory since `writer_of` was asked.
        let work_if_within = |tables: &Tables<'_>| {
            for entry in scope.entries {
                let path = tables.entries().path(*entry);
                if !path.is_ok_and(|path| is_within(&path, writer.directory.as_bytes())) {
                    return Ok(None);
                }
            }
            work(tables).map(Some)
        };
        self.tree.record(writer, numbers, (durability, scope.kind.reserve_bytes()), &work_if_within)
    }

    fn numbers_needed<'a>(&self, writer: &'a SoleWriter, above: i64) -> NumbersNeeded<'a> {
        NumbersNeeded { writer, above, failed_commits: self.tree.failed_commits() }
    }

    /// Makes sure that the writer has enough numbers above `above`, and commits a new reservation otherwise.
    ///
    /// That transaction also raises the tree's *mark* for this node and directory to just below the new numbers. All
    /// nodes skip the records up to the mark. This voids any records that this node has forgotten in a power loss, and
    /// that may still be on their way to the log.
    async fn reserve(&self, writer: &SoleWriter, above: i64) -> Result<()> {
        if self.reservations.lock().keep_if_usable(self.numbers_needed(writer, above)) {
            return Ok(());
        }
        // The new mark also voids all numbers of earlier reservations. So only one reservation may be under way, and
        // another task may have made it while this one waited for the mutex.
        let _reserving = self.reserving.lock().await;
        let need = self.numbers_needed(writer, above);
        if self.reservations.lock().keep_if_usable(need) {
            return Ok(());
        }
        let directory = writer.directory.clone();
        let allocate = move |tables: &Tables<'_>| {
            let numbers = tables.transaction().next_numbers(RESERVED_NUMBERS)?;
            tables.marks().raise(tables.node(), &directory, numbers.start - 1).map(|()| numbers)
        };
        let numbers = self.queue.submit(ChangeKind::Small, allocate).await?;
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
/// A record gets none during a [`Crossing`]. Nor does it after a transaction of this node has timed out, until there is
/// a new reservation. Once that is committed, the earlier transaction is either committed too, or can no longer be,
/// because it was built on an older tree.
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

    /// Returns whether the directory's reservation meets `need`. If it does not, this drops it, so that no record is
    /// made until there is a new one.
    pub fn keep_if_usable(&mut self, need: NumbersNeeded<'_>) -> bool {
        let is_usable = self.by_directory.get(&need.writer.directory).is_some_and(|reserved| {
            reserved.epoch == need.writer.epoch
                && reserved.numbers.start > need.above
                && reserved.numbers.end - reserved.numbers.start >= RECORD_NUMBERS_MAX
                && reserved.failed_commits == need.failed_commits
        });
        if !is_usable {
            self.by_directory.remove(&need.writer.directory);
        }
        is_usable
    }

    /// Returns the unused numbers, or `None` if no record may be made now. The caller removes those that it uses.
    pub fn numbers(&mut self, need: NumbersNeeded<'_>) -> Option<&mut Range<i64>> {
        if self.crossings > 0 || !self.keep_if_usable(need) {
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
