//! The ways in which operations on files wait for the cluster.
//!
//! The methods of [`Tree`] (this node's access to the replicated database of all ordinary files) wait for a quorum, for
//! a newer tree, or for a *block* of a large file that has to be fetched from another node.
//!
//! [`VerdictWait`] keeps a program's call waiting for its *verdict*, the Raft log's decision to commit or refuse its
//! change. The daemon's own work gives up after a few seconds without a quorum, and tries again later. A call must not,
//! because its program would take the error for the outcome, although the change may still be committed.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::executor::block_on;
use futures::future::{Either, select};

use super::error::{FileError, Result};
use super::tables::{PieceId, Subject};
use super::tree::Tree;
use litefs_py_base::procfs::{self, Interruption};
use litefs_py_base::{Position, Txid};
use litefs_py_blocks::{BlockError, BlockId, Quorums};
use litefs_py_commit::{Announced, CALLER_POLL_INTERVAL, Caller, Undecided};

/// How long a writer waits for this node to show the newest tree. Then it goes on with what the node has.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// How often the node is asked whether it has a quorum.
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Tree {
    /// Sleeps on any executor, by a timer of the node's runtime.
    pub async fn sleep(&self, time: Duration) {
        let slept =
            self.databases.cluster().runtime().spawn(async move { tokio::time::sleep(time).await });
        if slept.await.is_err() {
            // The runtime has ended. Callers that wait in a loop must not spin until the process does.
            std::thread::sleep(time);
        }
    }

    /// Waits until a quorum answers, or the node has stopped. Only the first waiter polls, so that many do not use up
    /// the processor.
    pub async fn until_quorum_or_stop(&self) {
        let _first = self.quorum_line.lock().await;
        while !self.databases.cluster().hears_majority() && !self.is_stopped() {
            self.sleep(QUORUM_POLL_INTERVAL).await;
        }
    }

    /// Waits until the tree has moved on from `seen`, but no longer than `timeout`.
    pub async fn until_changed(&self, seen: Position, timeout: Duration) {
        self.databases.visibility().until_at(&self.name, seen.txid.0 + 1, timeout).await;
    }

    /// Returns the change of this subject that another node has announced and this node does not show yet, with the
    /// time for which a reader may still wait for it.
    pub fn announced(&self, subject: Subject<'_>) -> Option<(Announced, Duration)> {
        self.databases.announced_changes().pending(subject.key())
    }

    /// Waits until this node shows all that was committed before the call, if a quorum can say what that is.
    pub async fn catch_up(&self) {
        if self.databases.cluster().hears_majority() {
            self.databases.visibility().catch_up(&self.name, CATCH_UP_TIMEOUT).await;
        }
    }

    /// If `error` says that a block is missing, fetches that block, so that the operation can be repeated. Any other
    /// error is returned. `fetched` lists the blocks that were fetched for this operation, and none is fetched twice.
    pub async fn fetch_missing(&self, error: FileError, fetched: &mut Vec<BlockId>) -> Result<()> {
        match error {
            FileError::Block(BlockError::Missing(block)) if !fetched.contains(&block.id) => {
                fetched.push(block.id);
                Ok(self.blocks.fetch(block, self.quorums()).await.map(drop)?)
            }
            error => Err(error),
        }
    }

    /// Reads a piece (64 KiB of a file), and fetches its block if that is needed. Blocks the calling thread.
    pub fn fetch_piece(&self, id: PieceId) -> Result<Vec<u8>> {
        let mut fetched = Vec::new();
        loop {
            match self.read(|tables| tables.pieces().read(id)) {
                Err(error) => block_on(self.fetch_missing(error, &mut fetched))?,
                piece => return piece,
            }
        }
    }

    /// Returns the nodes that a fetch can ask.
    pub fn quorums(&self) -> Quorums {
        let cluster = self.databases.cluster();
        Quorums { others: cluster.others(), voters: cluster.quorum_set() }
    }
}

tokio::task_local! {
    static CALLING_THREAD: u32;
}

/// Runs the call of this thread. A wait for a verdict in it ends if the thread is killed. Works with any executor.
pub fn on_behalf_of<F: Future>(thread: u32, call: F) -> impl Future<Output = F::Output> {
    CALLING_THREAD.scope(thread, call)
}

/// Returns the program's thread for which this task runs, or 0 if that is unknown.
pub fn calling_thread() -> u32 {
    CALLING_THREAD.try_with(|thread| *thread).unwrap_or(0)
}

/// Why a wait has ended before its verdict.
enum Ending {
    /// The program has got Ctrl-C, and goes on after its handler.
    Interrupted,
    /// The caller is killed, the daemon ends, or the operator's timeout has passed.
    GivenUp,
}

/// The wait of a program's call for its verdict. Only a signal, the end of the daemon or the operator's timeout ends it
/// early.
pub struct VerdictWait<'a> {
    tree: &'a Tree,
    deadline: Option<Instant>,
    /// The mildest interruption of the program that ends the wait.
    mildest: Interruption,
}

impl<'a> VerdictWait<'a> {
    /// Begins the wait of a `close` or an `fsync`. Ctrl-C ends it, because repeating such a call does no harm.
    pub fn on_file(tree: &'a Tree) -> Self {
        Self::begin(tree, tree.databases.cluster().settings().commit_timeout, Interruption::CtrlC)
    }

    /// Begins the wait of a call during which the kernel may keep a directory locked. Ctrl-C does not end it.
    pub fn in_directory(tree: &'a Tree) -> Self {
        let timeout = tree.databases.cluster().settings().directory_timeout();
        Self::begin(tree, timeout, Interruption::Death)
    }

    fn begin(tree: &'a Tree, timeout: Option<Duration>, mildest: Interruption) -> Self {
        Self { tree, deadline: timeout.map(|timeout| Instant::now() + timeout), mildest }
    }

    async fn until_interrupted(&self) -> Ending {
        let thread = calling_thread();
        // The thread is checked at once, because a killed process may have many files to close, and none of them should
        // wait for the next round of the periodic check.
        let found = if let Some(found) = procfs::interruption_of(thread)
            && found >= self.mildest
        {
            found
        } else {
            let callers = self.tree.databases.cluster().callers();
            callers.until_interrupted(Caller::Thread(thread), self.mildest).await
        };
        match found {
            Interruption::CtrlC => Ending::Interrupted,
            Interruption::Death => Ending::GivenUp,
        }
    }

    async fn until_deadline(&self) -> Ending {
        let Some(deadline) = self.deadline else { return pending().await };
        self.tree.sleep(deadline.saturating_duration_since(Instant::now())).await;
        Ending::GivenUp
    }

    /// Waits for `work`, which has to end when the node stops. Returns why the call must stop waiting, or `None` if it
    /// may go on.
    async fn ending_during(&self, work: impl Future<Output = ()>) -> Option<Ending> {
        let (interrupted, deadline) = (pin!(self.until_interrupted()), pin!(self.until_deadline()));
        match select(select(interrupted, deadline), pin!(work)).await {
            Either::Left((ending, _)) => Some(ending.factor_first().0),
            Either::Right(_) => self.tree.is_stopped().then_some(Ending::GivenUp),
        }
    }

    /// Repeats an attempt for as long as it finds the cluster unavailable.
    pub async fn repeat<F>(&self, attempt: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        loop {
            let error = match attempt().await {
                Err(error) if error.is_temporary() && !self.tree.is_stopped() => error,
                decided => return decided,
            };
            let pause = async {
                self.tree.sleep(CALLER_POLL_INTERVAL).await;
                self.tree.until_quorum_or_stop().await;
            };
            match Box::pin(self.ending_during(pause)).await {
                Some(Ending::Interrupted) => return Err(FileError::Errno(libc::EINTR)),
                Some(Ending::GivenUp) => return Err(error),
                None => {}
            }
        }
    }

    /// Waits until the undecided transaction with this number is refused, or this node shows it. Returns whether it was
    /// committed, or an error if the wait ends early.
    pub async fn is_committed(&self, undecided: Undecided, txid: Txid) -> Result<bool> {
        let outcome = || {
            undecided
                .is_accepted()
                .filter(|accepted| !accepted || self.tree.position().txid >= txid)
        };
        let decided = async {
            while outcome().is_none() && !self.tree.is_stopped() {
                self.tree.sleep(CALLER_POLL_INTERVAL).await;
            }
        };
        Box::pin(self.ending_during(decided)).await;
        outcome().ok_or_else(|| FileError::Cluster(undecided.clone().into()))
    }
}
