//! Keeps a program's call waiting for its *verdict*, the Raft log's decision to commit or refuse its change.
//!
//! The daemon's own work gives up after a few seconds without a quorum, and tries again later. But a program would take
//! such an error for the outcome, although the change may still be committed. So its call waits, and gives up only if
//! somebody has asked for that: by a signal, by stopping the daemon, or by a timeout in the node's settings.

use std::future::pending;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::future::{Either, select};

use crate::error::{FileError, Result};
use crate::tree::Tree;
use litefs_py_base::Txid;
use litefs_py_base::procfs::{self, Interruption};
use litefs_py_commit::{CALLER_POLL_INTERVAL, Caller, UnconfirmedProposal};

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

/// The wait of a program's call for its verdict.
pub struct VerdictWait<'a> {
    tree: &'a Tree,
    /// It is `None` if the settings have no timeout.
    deadline: Option<Instant>,
    /// With `CtrlC`, both Ctrl-C and the program's death end the wait. With `Death`, which is the greater value, only
    /// the latter does.
    ends_on: Interruption,
}

impl<'a> VerdictWait<'a> {
    /// Begins the wait of a `close` or an `fsync`. Ctrl-C ends it, because repeating such a call does no harm.
    pub fn on_file(tree: &'a Tree) -> Self {
        Self::begin(tree, tree.databases.cluster().settings().commit_timeout, Interruption::CtrlC)
    }

    /// Begins the wait of a call that changes a directory, which the kernel may keep locked meanwhile. Ctrl-C does not
    /// end it, because a program would repeat the call, and fail on its own change.
    pub fn while_directory_is_locked(tree: &'a Tree) -> Self {
        let timeout = tree.databases.cluster().settings().directory_timeout();
        Self::begin(tree, timeout, Interruption::Death)
    }

    fn begin(tree: &'a Tree, timeout: Option<Duration>, ends_on: Interruption) -> Self {
        Self { tree, deadline: timeout.map(|timeout| Instant::now() + timeout), ends_on }
    }

    /// Waits until the calling program is interrupted at least as severely as `ends_on`.
    async fn until_interrupted(&self) -> Ending {
        let thread = calling_thread();
        // The thread is checked at once, because a killed process may have many files to close, and none of them should
        // wait for the next round of the periodic check.
        let interruption = if let Some(signal) = procfs::interruption_of(thread)
            && signal >= self.ends_on
        {
            signal
        } else {
            let callers = self.tree.databases.cluster().caller_watcher();
            callers.until_interrupted(Caller::Thread(thread), self.ends_on).await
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
    async fn wait_or_end_early(&self, work: impl Future<Output = ()>) -> Option<Ending> {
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
            match Box::pin(self.wait_or_end_early(pause)).await {
                Some(Ending::Interrupted) => return Err(FileError::Errno(libc::EINTR)),
                Some(Ending::GivenUp) => return Err(error),
                None => {}
            }
        }
    }

    /// Waits for the verdict on the tree's transaction `txid`, whose commit has timed out as `undecided`. Returns
    /// whether it was committed, or an error if the wait ends early.
    pub async fn await_verdict(&self, undecided: UnconfirmedProposal, txid: Txid) -> Result<bool> {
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
        Box::pin(self.wait_or_end_early(decided)).await;
        outcome().ok_or_else(|| FileError::Cluster(undecided.clone().into()))
    }
}
