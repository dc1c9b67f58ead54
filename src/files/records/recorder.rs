//! Replicates a change of the files as a record where that is possible, and as a transaction of the tree elsewhere.
//!
//! The *tree* is the replicated SQLite database of all ordinary files, and a transaction of it is expensive. But an
//! *application* is a service that the cluster runs on one node at a time, for a period called an *epoch*. That node is
//! the [`SoleWriter`] of the application's directory. It can log a change there as a *record*, a small description that
//! each node replays. [`Recorder::change`] goes through these steps:
//!
//! 1. [`Recorder::writer_of`] finds out whether this node is the sole writer of all that the change concerns.
//! 2. [`Recorder::reserve`] makes sure that numbers are at hand for new ids and versions, and for the record itself. They
//!    come from a counter that only a transaction can raise, so one reserves thousands in advance ([`Reservations`]).
//! 3. [`Recorder::record_with_numbers`] runs the change locally and makes its record. Programs here see it at once.
//! 4. The call waits until a quorum has the record. With *write-behind*, a setting of the application, it does not
//!    wait.
//!
//! If no record can be made, the change becomes an ordinary transaction. [`Recorder::record_or_decline`] takes steps 2
//! to 4 for a caller that knows the writer, and leaves that transaction to the caller. Both share `reserve_and_record`.
//!
//! # Rules
//!
//! - **Write-behind is bounded.** With write-behind, a record is sent after 20 ms. A call waits for its own record if
//!   earlier ones have waited for 100 ms, or have 1 MiB. Otherwise a partitioned node could acknowledge seconds of work.
//!   Free disk space is checked before the call returns, because a later error could not reach the program.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::committer::Committer;
use super::record::{Durability, SoleWriter};
use super::reservations::{Crossing, RESERVED_NUMBERS, ReservationConditions, Reservations};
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
    /// When a quorum must have the record: before the call returns (`Awaited`), soon afterwards (`WriteBehind`), or
    /// whenever the next record is sent (`WithNextRecord`). `WriteBehind` becomes `Awaited` where it is not allowed.
    pub durability: Durability,
    /// The numbers that the change allocates must be higher than this, such as the version that it replaces.
    pub numbers_above: i64,
}

impl<'a> ChangeScope<'a> {
    /// Returns the scope of an ordinary call, which may use write-behind.
    pub fn new(entries: &'a [FileId], kind: ChangeKind) -> Self {
        Self { entries, kind, durability: Durability::WriteBehind, numbers_above: 0 }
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
    /// Applies a change locally, and makes its record.
    tree: Arc<Tree>,
    /// Commits ordinary transactions of the tree.
    queue: Arc<CommitQueue>,
    /// Sends records to the Raft log, and waits until a quorum has them.
    committer: Arc<Committer>,
    /// This mutex is held while a record is made.
    reservations: Mutex<Reservations>,
    /// This mutex is held while a transaction reserves new numbers.
    reserving: tokio::sync::Mutex<()>,
    /// The directories of the applications that have write-behind.
    write_behind_directories: Mutex<BTreeSet<String>>,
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
        let epoch = cluster.sole_writer_epoch(&path)?;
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
        // Entries have different writers if, for example, a rename moves a file out of an application's directory. Such
        // a change has to be a transaction, and no record may be made until that is decided. While a `Crossing` lives,
        // `reservations` gives out no numbers to anybody. So `reserve_and_record` below returns `None`, and the change
        // reaches the transaction on the last line.
        let _crossing = (writers.len() > 1).then(|| Crossing::begin(&self.reservations));
        if let Some(Some(writer)) = writers.first() {
            // The kernel may keep a directory locked during this call, which limits how its wait may end.
            let wait = VerdictWait::while_directory_is_locked(&self.tree);
            // A record cannot be taken back, and the kernel keeps the directory locked while the call waits for it. So
            // a call that will wait first confirms that a quorum answers.
            if !self.may_write_behind(writer) {
                self.tree.databases.cluster().confirm_quorum().await?;
            }
            if let Some(Recorded { value, awaited_number }) =
                self.reserve_and_record(writer, &scope, &work).await?
            {
                if let Some(number) = awaited_number {
                    // This tries again for as long as the cluster is unavailable.
                    wait.repeat(|| self.committer.wait_up_to(writer, number)).await?;
                }
                return Ok(value);
            }
        }
        self.queue.submit_and_await_verdict(scope.kind, work).await
    }

    /// Like [`Self::change`], but returns `None` without any effect if the change needs a transaction. It also does not
    /// wait through an outage. After an error, the record may still be committed.
    pub async fn record_or_decline<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<T>> {
        let Some(Recorded { value, awaited_number }) =
            self.reserve_and_record(writer, scope, work).await?
        else {
            return Ok(None);
        };
        if let Some(number) = awaited_number {
            self.committer.wait_up_to(writer, number).await?;
        }
        Ok(Some(value))
    }

    /// Reserves numbers and makes the record. `None` means that nothing has happened, and the change needs a
    /// transaction.
    async fn reserve_and_record<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        work: &(impl Fn(&Tables<'_>) -> Result<T> + Sync),
    ) -> Result<Option<Recorded<T>>> {
        if !self.tree.databases.cluster().has_recent_quorum() {
            return Ok(None);
        }
        self.tree.check_writable()?;
        self.reserve(writer, scope.numbers_above).await?;
        // This fails if the calling program has lost a file lock that it works under.
        LockCheck::check_current_call()?;
        let durability = match scope.durability {
            Durability::WriteBehind if !self.may_write_behind(writer) => Durability::Awaited,
            durability => durability,
        };
        let Some((value, number)) = self.record_with_numbers(writer, scope, durability, work)?
        else {
            return Ok(None);
        };
        if durability == Durability::WriteBehind {
            self.committer.send_soon(writer);
        }
        let awaited_number = (durability == Durability::Awaited).then_some(number);
        Ok(Some(Recorded { value, awaited_number }))
    }

    /// Whether the application has write-behind, and its uncommitted records are within the limits for that.
    fn may_write_behind(&self, writer: &SoleWriter) -> bool {
        self.write_behind_directories.lock().contains(&writer.directory)
            && self.committer.uncommitted_run_of(writer).is_none_or(|earlier| {
                earlier.bytes() < BEHIND_BYTES_MAX
                    && earlier.age().is_none_or(|age| age < BEHIND_TIME_MAX)
            })
    }

    /// Runs `work` with reserved numbers, and returns its result with the record's number. `None` means that no numbers
    /// are available, that an entry has left the writer's directory, or that [`Tree::record`] has declined, for example
    /// because the epoch has ended.
    fn record_with_numbers<T>(
        &self,
        writer: &SoleWriter,
        scope: &ChangeScope<'_>,
        durability: Durability,
        work: &dyn Fn(&Tables<'_>) -> Result<T>,
    ) -> Result<Option<(T, i64)>> {
        let mut reservations = self.reservations.lock();
        let Some(numbers) =
            reservations.numbers(self.reservation_conditions(writer, scope.numbers_above))
        else {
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
        let free_bytes_min = scope.kind.reserve_bytes();
        self.tree.record(writer, numbers, (durability, free_bytes_min), &work_if_within)
    }

    /// Returns the circumstances that a reservation has to match to be usable.
    ///
    /// They include the number of transactions that have timed out. Such a transaction may still be committed, and then
    /// conflict with a record. So each timeout makes the present reservation unusable. The next reservation is a
    /// transaction too, and once that is committed, the earlier one has either been committed or will be refused.
    fn reservation_conditions<'a>(
        &self,
        writer: &'a SoleWriter,
        above: i64,
    ) -> ReservationConditions<'a> {
        ReservationConditions {
            writer,
            numbers_above: above,
            timed_out_commits: self.tree.timed_out_commits(),
        }
    }

    /// Makes sure that the writer has enough numbers above `above`, and commits a new reservation otherwise.
    ///
    /// A reservation has a second job. After a power loss, records that this node has forgotten may still be on their way
    /// to the log. The tree has a *mark* for each node and directory, and all nodes skip the records up to that
    /// number. The reservation raises the mark to just below the new numbers, which voids the forgotten records.
    async fn reserve(&self, writer: &SoleWriter, above: i64) -> Result<()> {
        if self.reservations.lock().keep_if_usable(self.reservation_conditions(writer, above)) {
            return Ok(());
        }
        // The new mark also voids all numbers of earlier reservations. So only one reservation may be under way, and
        // another task may have made it while this one waited for the mutex.
        let _reserving = self.reserving.lock().await;
        let conditions = self.reservation_conditions(writer, above);
        if self.reservations.lock().keep_if_usable(conditions) {
            return Ok(());
        }
        let directory = writer.directory.clone();
        let allocate = move |tables: &Tables<'_>| {
            let numbers = tables.transaction().next_numbers(RESERVED_NUMBERS)?;
            tables.marks().raise(tables.node(), &directory, numbers.start - 1).map(|()| numbers)
        };
        let numbers = self.queue.submit(ChangeKind::Small, allocate).await?;
        self.reservations.lock().add(conditions, numbers);
        Ok(())
    }
}
