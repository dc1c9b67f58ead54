//! Group commit for the *tree*, the replicated SQLite database of all directories, ordinary files and file locks.
//!
//! The whole cluster commits only one transaction of the tree at a time. So the other modules submit each change to the
//! [`CommitQueue`] as a closure over the tree's [`Tables`], and await its result. One thread runs all waiting closures
//! in one transaction, each under a savepoint, so that one failure does not undo the others. A closure runs again if
//! another node has committed first.
//!
//! A transaction can time out before its *verdict*, the Raft log's decision to commit or refuse it. It is then
//! *undecided*. There are three ways to queue a change:
//!
//! - [`CommitQueue::submit`] reports an undecided transaction as an error. That suits the daemon's own work, which
//!   tries again later.
//! - [`CommitQueue::submit_and_fetch`] does the same, but fetches content from other nodes if the closure needs it.
//! - [`CommitQueue::submit_and_await_verdict`] fetches too, and serves programs, which need a definite answer. It first
//!   confirms a quorum, waits for the verdict, and tries once more after a refusal.
//!
//! # Rules
//!
//! - **Waiting occupies no thread.** No request occupies a thread while it waits for a commit. The same holds for the
//!   waits for file locks in [`crate::locking`]. Otherwise waiters would use up the threads, and the release that they
//!   wait for would never run.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt;
use parking_lot::{Condvar, Mutex};
use tokio::sync::oneshot;

use super::error::{FileError, Result};
use super::lost_locks::LockCheck;
use super::space::CONTENT_RESERVE_BYTES;
use super::tables::{PIECE_BYTES, Tables};
use super::tree::Tree;
use super::waiting::VerdictWait;
use litefs_py_base::Txid;
use litefs_py_commit::UnconfirmedProposal;

/// The most content in one transaction. That still fits into an entry of the Raft log, and does not hold up the commits
/// of the programs' databases for long.
pub const BATCH_BYTES: u64 = 12 * PIECE_BYTES;
/// The largest number of changes in one transaction.
const BATCH_CHANGES: usize = 64;

/// How often a program's change is proposed, if it times out and is then refused each time.
const ATTEMPTS_MAX: u32 = 2;

/// The free space that a new name needs. It is small, because a new database needs a name even on a nearly full disk.
const FREE_BYTES_FOR_NAMES: u64 = 1 << 20;

/// The kind of a change, which decides its place in the queue and the free disk space that it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// It needs no room on the disk worth mentioning.
    Small,
    /// It adds a name, and no content.
    NewName,
    /// It stores about this many bytes.
    Content(u64),
    /// It changes file locks and renews their lease, so it goes ahead of all others. Otherwise a busy node would lose
    /// its locks.
    Locks,
    /// It rebuilds the tree. It has a transaction to itself, and no savepoint.
    Rebuild,
}

impl ChangeKind {
    /// Returns how much of the disk must stay free if such a change makes the tree grow.
    pub fn reserve_bytes(self) -> u64 {
        match self {
            Self::Small | Self::Locks | Self::Rebuild => 0,
            Self::NewName => FREE_BYTES_FOR_NAMES,
            Self::Content(_) => CONTENT_RESERVE_BYTES,
        }
    }
}

/// A queued closure with the channel to its caller, without the type of its result.
trait ErasedWork: Send {
    /// Runs the closure, keeps its result, and returns whether it succeeded. It may be run again on a newer tree.
    fn run(&mut self, tables: &Tables<'_>) -> bool;

    /// Sends the result to the caller. `failure` says why the transaction was not committed, if it was not.
    fn answer(self: Box<Self>, failure: Option<&FileError>);
}

/// What the caller of a change is told.
enum Answer<T> {
    Final(Result<T>),
    /// The closure has returned this value in the transaction with this number, which has no verdict yet.
    Undecided(T, UnconfirmedProposal, Txid),
}

/// The only implementation of [`ErasedWork`].
struct TypedWork<T, F> {
    work: F,
    /// The result of the last run, or `None` before the first.
    outcome: Option<Result<T>>,
    caller: oneshot::Sender<Answer<T>>,
}

impl<T: Send, F: Fn(&Tables<'_>) -> Result<T> + Send> ErasedWork for TypedWork<T, F> {
    fn run(&mut self, tables: &Tables<'_>) -> bool {
        self.outcome.insert((self.work)(tables)).is_ok()
    }

    fn answer(self: Box<Self>, failure: Option<&FileError>) {
        let answer = match (failure, self.outcome) {
            (Some(FileError::Undecided(undecided, txid)), Some(Ok(value))) => {
                Answer::Undecided(value, undecided.clone(), *txid)
            }
            (Some(failure), _) => Answer::Final(Err(failure.duplicate())),
            (None, Some(outcome)) => Answer::Final(outcome),
            // A committed batch has run each closure, so this does not happen.
            (None, None) => return,
        };
        // The caller may have dropped its receiver.
        let _ = self.caller.send(answer);
    }
}

/// One item of the queue.
struct QueuedChange {
    kind: ChangeKind,
    /// After this time, the change fails as soon as any batch fails because of the cluster, even if it was not in that
    /// batch.
    deadline: Instant,
    work: Box<dyn ErasedWork>,
}

/// Puts a change at the end of the queue, or a change of locks at the front. That cannot reorder the locks and unlocks
/// of programs, because [`crate::leases`] submits those one at a time.
fn insert(waiting: &mut VecDeque<QueuedChange>, change: QueuedChange) {
    if change.kind == ChangeKind::Locks {
        waiting.push_front(change);
    } else {
        waiting.push_back(change);
    }
}

/// Takes the first changes that fit into one transaction, and at least one.
fn take_batch(waiting: &mut VecDeque<QueuedChange>) -> Vec<QueuedChange> {
    let mut bytes = 0;
    let is_within_limit = |change: &&QueuedChange| {
        if let ChangeKind::Content(more) = change.kind {
            bytes += more;
        }
        bytes <= BATCH_BYTES && change.kind != ChangeKind::Rebuild
    };
    let count = waiting.iter().take(BATCH_CHANGES).take_while(is_within_limit).count();
    waiting.drain(..count.max(1).min(waiting.len())).collect()
}

/// The state that the queue shares with its thread.
struct Shared {
    /// The changes in their order, or `None` once the queue is closed.
    waiting: Mutex<Option<VecDeque<QueuedChange>>>,
    arrived: Condvar,
    tree: Arc<Tree>,
}

/// The queue of the changes that wait for their commit. Its thread ends when it is dropped.
pub struct CommitQueue(Arc<Shared>);

impl CommitQueue {
    pub fn start(tree: Arc<Tree>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            waiting: Mutex::new(Some(VecDeque::new())),
            arrived: Condvar::new(),
            tree,
        });
        let queue = Self(Arc::clone(&shared));
        let run = move || {
            while let Some(batch) = shared.next_batch() {
                // The callers of a batch that panics get an error.
                let _ = catch_unwind(AssertUnwindSafe(|| shared.commit(batch)));
            }
        };
        std::thread::Builder::new().name("files-commit".into()).spawn(run).map(|_| queue)
    }

    /// Queues `work` at once, to be run on the newest tree. The future ends when a quorum has what it changed.
    /// After an error, the change may still be committed.
    pub fn submit<T, F>(
        &self,
        kind: ChangeKind,
        work: F,
    ) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    {
        self.enqueue(kind, work).map(|answer| match answer {
            Answer::Final(result) => result,
            Answer::Undecided(_, undecided, _) => Err(FileError::Cluster(undecided.into())),
        })
    }

    /// Puts `work` into the queue, and returns a future for the answer.
    fn enqueue<T, F>(
        &self,
        kind: ChangeKind,
        work: F,
    ) -> impl Future<Output = Answer<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    {
        let (caller, answered) = oneshot::channel();
        // If this task answers a program's call, a task-local variable identifies that program. It must change nothing
        // once it has lost a file lock. That is checked now, and again in the transaction, because the queue may be
        // slow.
        let lock_check = LockCheck::for_current_call();
        let checked_work = move |tables: &Tables<'_>| {
            if let Some(lock_check) = &lock_check {
                lock_check.in_transaction(tables)?;
            }
            work(tables)
        };
        let typed_work = Box::new(TypedWork { work: checked_work, outcome: None, caller });
        let change = QueuedChange { kind, deadline: self.0.tree.deadline(), work: typed_work };
        if let Err(error) = LockCheck::check_current_call() {
            change.work.answer(Some(&error));
        } else if let Some(waiting) = &mut *self.0.waiting.lock() {
            insert(waiting, change);
        }
        self.0.arrived.notify_one();
        // If the queue is closed, the change is dropped without an answer.
        async { answered.await.unwrap_or_else(|_| Answer::Final(Err(FileError::unavailable()))) }
    }

    /// Like [`Self::submit`], for `work` that reads content. Large files are stored in *blocks* outside the tree, which
    /// this node may lack. If `work` fails for that reason, this fetches the block and runs `work` again.
    pub async fn submit_and_fetch<T: Send + 'static>(
        &self,
        kind: ChangeKind,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        // The mutex only makes the closure `Sync`, so that each round can share it.
        let work = Arc::new(Mutex::new(work));
        let mut fetched = Vec::new();
        loop {
            let work = Arc::clone(&work);
            match self.submit(kind, move |tables| work.lock()(tables)).await {
                // A missing block is fetched once. Any other error ends the loop.
                Err(error) => self.0.tree.fetch_block_or_fail(error, &mut fetched).await?,
                done => return done,
            }
        }
    }

    /// Like [`Self::submit_and_fetch`], for the change that a program has asked for.
    ///
    /// It waits for the verdict, because the program takes an error to mean that nothing has changed. The kernel may
    /// keep a directory locked during that wait. So this first confirms that a quorum answers, and fails at once in an
    /// outage.
    pub async fn submit_and_await_verdict<T: Send + 'static>(
        &self,
        kind: ChangeKind,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let tree = &*self.0.tree;
        // The wait ends early if the program is killed, the node stops, or a timeout from the settings passes.
        let wait = VerdictWait::while_directory_is_locked(tree);
        let work = Arc::new(Mutex::new(work));
        let mut fetched = Vec::new();
        let mut refusals = 0;
        loop {
            tree.check_writable()?;
            tree.databases.cluster().confirm_quorum().await?;
            let work = Arc::clone(&work);
            match self.enqueue(kind, move |tables| work.lock()(tables)).await {
                Answer::Final(Ok(value)) => return Ok(value),
                Answer::Final(Err(error)) => tree.fetch_block_or_fail(error, &mut fetched).await?,
                Answer::Undecided(value, undecided, txid) => {
                    let is_committed = wait.await_verdict(undecided, txid).await?;
                    if is_committed {
                        return Ok(value);
                    }
                    refusals += 1;
                    if refusals >= ATTEMPTS_MAX {
                        let why = "the cluster has not committed the change; try again";
                        return Err(FileError::refused(libc::EIO, why));
                    }
                }
            }
        }
    }

    /// Commits a transaction that has no change of its own. Each transaction also stores the [records](crate::records),
    /// the recent changes that this node has so far only laid over the tree in memory. That is called *folding* them.
    pub async fn fold(&self) -> Result<()> {
        self.submit(ChangeKind::Small, |_| Ok(())).await
    }
}

impl Drop for CommitQueue {
    fn drop(&mut self) {
        let unanswered = self.0.waiting.lock().take();
        self.0.arrived.notify_one();
        drop(unanswered);
    }
}

impl Shared {
    /// Waits for changes, and returns those of the next transaction. `None` means that the queue is closed.
    fn next_batch(&self) -> Option<Vec<QueuedChange>> {
        let mut waiting = self.waiting.lock();
        while waiting.as_ref()?.is_empty() {
            self.arrived.wait(&mut waiting);
        }
        waiting.as_mut().map(take_batch)
    }

    /// Commits a batch in one transaction, and answers each of its changes.
    fn commit(&self, batch: Vec<QueuedChange>) {
        let reserve_bytes = batch.iter().map(|change| change.kind.reserve_bytes()).max();
        let batch = RefCell::new(batch);
        let run_all = |tables: &Tables<'_>| {
            let mut has_any_succeeded = false;
            for change in &mut *batch.borrow_mut() {
                has_any_succeeded |= if change.kind == ChangeKind::Rebuild {
                    change.work.run(tables)
                } else {
                    tables.transaction().under_savepoint(|| change.work.run(tables))?
                };
            }
            // If all have failed, there is nothing to commit. ECANCELED serves only to abort the transaction.
            if has_any_succeeded { Ok(()) } else { Err(FileError::Errno(libc::ECANCELED)) }
        };
        let committed = self.tree.commit(reserve_bytes.unwrap_or(0), &run_all);
        let mut batch = batch.into_inner();
        let failure = match committed {
            // Each caller gets the result of its own closure.
            Ok(()) | Err(FileError::Errno(libc::ECANCELED)) => None,
            // Commit the changes one by one, because there may be room for some of them. A removal needs none.
            Err(error) if error.errno() == libc::ENOSPC && batch.len() > 1 => {
                return batch.into_iter().for_each(|change| self.commit(vec![change]));
            }
            Err(error) => Some(error),
        };
        // Queued changes whose deadline has passed fail with this batch, without an attempt of their own. So the wait
        // for an answer stays bounded during an outage, however long the queue is.
        if let (Some(FileError::Cluster(_) | FileError::Undecided(..)), Some(waiting)) =
            (&failure, &mut *self.waiting.lock())
        {
            let now = Instant::now();
            while let Some(late) = waiting.pop_front_if(|change| change.deadline <= now) {
                batch.push(late);
            }
        }
        for change in batch {
            change.work.answer(failure.as_ref());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A busy node must not lose the locks that its programs hold.
    #[test]
    fn a_change_of_locks_does_not_wait_for_content() {
        let mut waiting = VecDeque::new();
        let full = ChangeKind::Content(BATCH_BYTES);
        for kind in [full, full, ChangeKind::NewName, ChangeKind::Locks] {
            let work = Box::new(TypedWork {
                work: |_: &Tables<'_>| Ok(()),
                outcome: None,
                caller: oneshot::channel().0,
            });
            insert(&mut waiting, QueuedChange { kind, deadline: Instant::now(), work });
        }
        let mut next =
            || take_batch(&mut waiting).iter().map(|change| change.kind).collect::<Vec<_>>();
        assert_eq!([next(), next()], [[ChangeKind::Locks, full], [full, ChangeKind::NewName]]);
    }
}
