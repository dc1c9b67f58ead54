//! The changes of the tree that wait for their commit.
//!
//! Rule 46: one thread commits all that are waiting in one transaction, each under a savepoint. A request that waits for
//! its change occupies no thread, so waiters cannot use the threads up.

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
use super::lock_check::LockCheck;
use super::space::CONTENT_RESERVE_BYTES;
use super::tables::{PIECE_BYTES, Tables};
use super::tree::Tree;
use super::verdict_wait::VerdictWait;
use litefs_py_base::Txid;
use litefs_py_commit::Undecided;

/// A transaction with this much content still fits into an entry of the log, and delays no COMMIT for long.
pub const BATCH_BYTES: u64 = 12 * PIECE_BYTES;
const BATCH_CHANGES: usize = 64;

/// How often a program's change is proposed, if it is abandoned each time.
const ATTEMPTS_MAX: u32 = 2;

/// A name needs little, and a new database needs a name.
const FREE_BYTES_FOR_NAMES: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// It needs no room on the disk worth mentioning.
    Small,
    NewName,
    /// It stores about this many bytes.
    Content(u64),
    /// Rule 47: it renews the lease, so it goes ahead of all others. Otherwise a busy node would lose its locks.
    Locks,
    /// It rebuilds the tree. It has a transaction to itself, and no savepoint.
    Alone,
}

impl Kind {
    pub fn reserve_bytes(self) -> u64 {
        match self {
            Self::Small | Self::Locks | Self::Alone => 0,
            Self::NewName => FREE_BYTES_FOR_NAMES,
            Self::Content(_) => CONTENT_RESERVE_BYTES,
        }
    }
}

trait Work: Send {
    /// Returns whether it succeeded. It may be run again on a newer tree.
    fn run(&mut self, tables: &Tables<'_>) -> bool;

    /// `failure`: why the transaction was not committed.
    fn answer(self: Box<Self>, failure: Option<&FileError>);
}

enum Answer<T> {
    Final(Result<T>),
    /// The work has given this value in a transaction with this number, which may still be committed.
    Open(T, Undecided, Txid),
}

struct Pending<T, F> {
    work: F,
    outcome: Option<Result<T>>,
    answer: oneshot::Sender<Answer<T>>,
}

impl<T: Send, F: Fn(&Tables<'_>) -> Result<T> + Send> Work for Pending<T, F> {
    fn run(&mut self, tables: &Tables<'_>) -> bool {
        self.outcome.insert((self.work)(tables)).is_ok()
    }

    fn answer(self: Box<Self>, failure: Option<&FileError>) {
        let answer = match (failure, self.outcome) {
            (Some(FileError::Undecided(undecided, txid)), Some(Ok(value))) => {
                Answer::Open(value, undecided.clone(), *txid)
            }
            (Some(failure), _) => Answer::Final(Err(failure.duplicate())),
            (None, Some(outcome)) => Answer::Final(outcome),
            (None, None) => return,
        };
        // The caller may not wait for it.
        let _ = self.answer.send(answer);
    }
}

struct Change {
    kind: Kind,
    deadline: Instant,
    work: Box<dyn Work>,
}

fn insert(waiting: &mut VecDeque<Change>, change: Change) {
    if change.kind == Kind::Locks { waiting.push_front(change) } else { waiting.push_back(change) }
}

/// Takes the first changes that fit into one transaction, and at least one.
fn take_batch(waiting: &mut VecDeque<Change>) -> Vec<Change> {
    let mut bytes = 0;
    let fits = |change: &&Change| {
        if let Kind::Content(more) = change.kind {
            bytes += more;
        }
        bytes <= BATCH_BYTES && change.kind != Kind::Alone
    };
    let count = waiting.iter().take(BATCH_CHANGES).take_while(fits).count();
    waiting.drain(..count.max(1).min(waiting.len())).collect()
}

struct Shared {
    /// `None`: the queue is closed.
    waiting: Mutex<Option<VecDeque<Change>>>,
    arrived: Condvar,
    tree: Arc<Tree>,
}

/// Its thread ends when it is dropped.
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
    pub fn submit<T, F>(&self, kind: Kind, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    {
        self.enqueue(kind, work).map(|answer| match answer {
            Answer::Final(result) => result,
            Answer::Open(_, undecided, _) => Err(FileError::Cluster(undecided.into())),
        })
    }

    fn enqueue<T, F>(&self, kind: Kind, work: F) -> impl Future<Output = Answer<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    {
        let (answer, answered) = oneshot::channel();
        let check = LockCheck::of_call();
        let work = move |tables: &Tables<'_>| {
            check.iter().try_for_each(|check| check.in_transaction(tables))?;
            work(tables)
        };
        let work = Box::new(Pending { work, outcome: None, answer });
        let change = Change { kind, deadline: self.0.tree.deadline(), work };
        if let Err(error) = LockCheck::of_call_now() {
            change.work.answer(Some(&error));
        } else if let Some(waiting) = &mut *self.0.waiting.lock() {
            insert(waiting, change);
        }
        self.0.arrived.notify_one();
        async { answered.await.unwrap_or_else(|_| Answer::Final(Err(FileError::stopping()))) }
    }

    /// Like [`Self::submit`], but `work` also runs again if it needs a block that has to be fetched.
    pub async fn change<T: Send + 'static>(
        &self,
        kind: Kind,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let work = Arc::new(Mutex::new(work));
        let mut fetched = Vec::new();
        loop {
            let work = Arc::clone(&work);
            match self.submit(kind, move |tables| work.lock()(tables)).await {
                Err(error) => self.0.tree.fetch_missing(error, &mut fetched).await?,
                done => return done,
            }
        }
    }

    /// Like [`Self::change`], for the change that a program has asked for. Rule 144: it waits for the verdict, so after an
    /// error nothing is changed. Rule 145: without a quorum it proposes nothing.
    pub async fn change_for_caller<T: Send + 'static>(
        &self,
        kind: Kind,
        work: impl Fn(&Tables<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let tree = &*self.0.tree;
        let wait = VerdictWait::in_directory(tree);
        let work = Arc::new(Mutex::new(work));
        let mut fetched = Vec::new();
        let mut attempts = 1..ATTEMPTS_MAX;
        loop {
            tree.check_writable()?;
            tree.databases.cluster().confirm_quorum().await?;
            let work = Arc::clone(&work);
            match self.enqueue(kind, move |tables| work.lock()(tables)).await {
                Answer::Final(Ok(value)) => return Ok(value),
                Answer::Final(Err(error)) => tree.fetch_missing(error, &mut fetched).await?,
                Answer::Open(value, undecided, txid) => {
                    if wait.is_committed(undecided, txid).await? {
                        return Ok(value);
                    }
                    if attempts.next().is_none() {
                        let why = "the cluster has not committed the change; try again";
                        return Err(FileError::refused(libc::EIO, why));
                    }
                }
            }
        }
    }

    /// Returns when the tree has all records that this node shows. Every transaction folds them, so an empty one will do.
    pub async fn fold(&self) -> Result<()> {
        self.submit(Kind::Small, |_| Ok(())).await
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
    fn next_batch(&self) -> Option<Vec<Change>> {
        let mut waiting = self.waiting.lock();
        while waiting.as_ref()?.is_empty() {
            self.arrived.wait(&mut waiting);
        }
        waiting.as_mut().map(take_batch)
    }

    fn commit(&self, batch: Vec<Change>) {
        let reserve_bytes = batch.iter().map(|change| change.kind.reserve_bytes()).max();
        let batch = RefCell::new(batch);
        let run_all = |tables: &Tables<'_>| {
            let mut has_succeeded = false;
            for change in &mut *batch.borrow_mut() {
                has_succeeded |= if change.kind == Kind::Alone {
                    change.work.run(tables)
                } else {
                    tables.transaction().under_savepoint(|| change.work.run(tables))?
                };
            }
            if has_succeeded { Ok(()) } else { Err(FileError::Errno(libc::ECANCELED)) }
        };
        let committed = self.tree.commit(reserve_bytes.unwrap_or(0), &run_all);
        let mut batch = batch.into_inner();
        let failure = match committed {
            // Each change has its own error.
            Ok(()) | Err(FileError::Errno(libc::ECANCELED)) => None,
            // There may be room for some of them, and a removal needs none.
            Err(error) if error.errno() == libc::ENOSPC && batch.len() > 1 => {
                return batch.into_iter().for_each(|change| self.commit(vec![change]));
            }
            Err(error) => Some(error),
        };
        // bounded-answer: changes whose deadline has passed fail with this batch, without an attempt of their own.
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

    /// Rule 47: a busy node must not lose the locks that its programs hold.
    #[test]
    fn a_change_of_locks_does_not_wait_for_content() {
        let mut waiting = VecDeque::new();
        let full = Kind::Content(BATCH_BYTES);
        for kind in [full, full, Kind::NewName, Kind::Locks] {
            let work = Box::new(Pending {
                work: |_: &Tables<'_>| Ok(()),
                outcome: None,
                answer: oneshot::channel().0,
            });
            insert(&mut waiting, Change { kind, deadline: Instant::now(), work });
        }
        let mut next =
            || take_batch(&mut waiting).iter().map(|change| change.kind).collect::<Vec<_>>();
        assert_eq!([next(), next()], [[Kind::Locks, full], [full, Kind::NewName]]);
    }
}
