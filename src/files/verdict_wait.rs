//! Keeps a program's call waiting while its change may still be committed (Rule 144).
//!
//! The daemon's own work gives up after a few seconds without a quorum, and tries again later. A call must not, because its
//! program would take the error for the outcome.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::future::{Either, select};

use super::error::{FileError, Result};
use super::tree::Tree;
use litefs_py_base::Txid;
use litefs_py_base::procfs::{self, Interruption};
use litefs_py_commit::{CALLER_POLL_INTERVAL, Caller, Undecided};

tokio::task_local! {
    static CALLING_THREAD: u32;
}

/// Runs the call of this thread. A wait for a verdict in it ends if the thread is killed. Works with any executor.
pub fn on_behalf_of<F: Future>(thread: u32, call: F) -> impl Future<Output = F::Output> {
    CALLING_THREAD.scope(thread, call)
}

/// It is 0 if the thread is unknown.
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

/// The wait of one call. Only a signal, the end of the daemon or the operator's timeout ends it early.
pub struct VerdictWait<'a> {
    tree: &'a Tree,
    deadline: Option<Instant>,
    /// The mildest interruption that ends it.
    mildest: Interruption,
}

impl<'a> VerdictWait<'a> {
    /// For a `close` or an `fsync` that begins now. Ctrl-C ends it, because repeating such a call does no harm.
    pub fn on_file(tree: &'a Tree) -> Self {
        Self::begin(tree, tree.databases.cluster().settings().commit_timeout, Interruption::CtrlC)
    }

    /// For a call that begins now, and may keep a directory locked.
    pub fn in_directory(tree: &'a Tree) -> Self {
        let timeout = tree.databases.cluster().settings().directory_timeout();
        Self::begin(tree, timeout, Interruption::Death)
    }

    fn begin(tree: &'a Tree, timeout: Option<Duration>, mildest: Interruption) -> Self {
        Self { tree, deadline: timeout.map(|timeout| Instant::now() + timeout), mildest }
    }

    async fn until_interrupted(&self) -> Ending {
        let thread = calling_thread();
        // A killed process may have many files to close, so none of them waits for the next round of the watch.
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

    /// Waits for `work`, which has to end when the node stops. Returns why the wait of the call is over, if it is.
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

    /// Waits until the transaction of the tree with this number is refused, or this node shows it.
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
