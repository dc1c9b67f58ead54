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

/// How long a writer waits for this node to apply the newest commits of the tree. Then it goes on with what the node
/// has.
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
        let _first = self.quorum_waiters.lock().await;
        while !self.databases.cluster().has_recent_quorum() && !self.is_stopped() {
            self.sleep(QUORUM_POLL_INTERVAL).await;
        }
    }

    /// Waits until the tree has moved on from `seen`, but no longer than `timeout`.
    pub async fn until_changed(&self, seen: Position, timeout: Duration) {
        self.databases.visibility().until_at(&self.name, seen.txid.0 + 1, timeout).await;
    }

    /// A node announces a change to the others before they can see it, so that their readers wait for it. This returns
    /// such a change of `subject` (a name or an entry) that has not been applied here yet, and how long a reader may
    /// still wait.
    pub fn announced(&self, subject: Subject<'_>) -> Option<(Announced, Duration)> {
        self.databases.announced_changes().pending(subject.key())
    }

    /// Waits until this node has applied all that was committed to the tree before the call. Without a quorum, nobody
    /// can say what that is, so it returns at once.
    pub async fn catch_up(&self) {
        if self.databases.cluster().has_recent_quorum() {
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
    /// The thread of the program whose FUSE request this task serves.
    static CALLING_THREAD: u32;
}

/// Runs `call`, the handler of a request from a program's `thread`. A [`VerdictWait`] inside it ends if that thread is
/// killed. Works with any executor.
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
    /// The caller is killed, the daemon ends, or the timeout from the node's settings has passed.
    GivenUp,
}

/// The wait of a program's call for its verdict. Only a signal, the end of the daemon or a timeout from the node's
/// settings ends it early.
pub struct VerdictWait<'a> {
    tree: &'a Tree,
    /// It is `None` if the settings have no timeout.
    deadline: Option<Instant>,
    /// The mildest interruption that ends the wait: with `CtrlC` both Ctrl-C and the program's death do, with `Death`
    /// only the latter.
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

    /// Waits until the calling program is interrupted at least as severely as `mildest`.
    async fn until_interrupted(&self) -> Ending {
        let thread = calling_thread();
        // The thread is checked at once, because a killed process may have many files to close, and none of them should
        // wait for the next round of the periodic check.
        let interruption = if let Some(pending) = procfs::interruption_of(thread)
            && pending >= self.mildest
        {
            pending
        } else {
            let callers = self.tree.databases.cluster().callers();
            callers.until_interrupted(Caller::Thread(thread), self.mildest).await
        };
        match interruption {
            Interruption::CtrlC => Ending::Interrupted,
            Interruption::Death => Ending::GivenUp,
        }
    }

    async fn until_deadline(&self) -> Ending {
        let Some(deadline) = self.deadline else { return pending().await };
        self.tree.sleep(deadline.saturating_duration_since(Instant::now())).await;
        Ending::GivenUp
    }

    /// Waits for `work`, which has to end when the node stops, unless an interruption or the deadline comes first.
    /// Returns why the program's call must stop waiting, or `None` if `work` has finished and the node still runs.
    async fn wait_for(&self, work: impl Future<Output = ()>) -> Option<Ending> {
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
            match Box::pin(self.wait_for(pause)).await {
                Some(Ending::Interrupted) => return Err(FileError::Errno(libc::EINTR)),
                Some(Ending::GivenUp) => return Err(error),
                None => {}
            }
        }
    }

    /// Waits for the verdict on the tree's transaction `txid`, whose commit has timed out as `undecided`. Returns
    /// whether it was committed, or an error if the wait ends early.
    pub async fn is_committed(&self, undecided: Undecided, txid: Txid) -> Result<bool> {
        // An accepted transaction counts only when this node has applied it, so that the caller can read its change.
        let outcome = || match undecided.is_accepted() {
            Some(true) if self.tree.position().txid < txid => None,
            verdict => verdict,
        };
        let decided = async {
            while outcome().is_none() && !self.tree.is_stopped() {
                self.tree.sleep(CALLER_POLL_INTERVAL).await;
            }
        };
        // Why the wait has ended does not matter: only the outcome does.
        Box::pin(self.wait_for(decided)).await;
        outcome().ok_or_else(|| FileError::Cluster(undecided.clone().into()))
    }
}
