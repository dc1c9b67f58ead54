//! Keeps a program's call waiting while its change may still be committed (Rule 144).
//!
//! The daemon's own work gives up after a few seconds without a quorum, and tries again later. A call must not, because its
//! program would take the error for the outcome.

use std::time::{Duration, Instant};

use super::error::{FileError, Result};
use super::tree::Tree;
use litefs_py_base::{Txid, procfs};
use litefs_py_commit::{CALLER_POLL_INTERVAL, Undecided};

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

/// The wait of one call. Only the death of its thread, the end of the daemon or the operator's timeout ends it early.
pub struct VerdictWait<'a> {
    tree: &'a Tree,
    deadline: Option<Instant>,
}

impl<'a> VerdictWait<'a> {
    /// For a `close` or an `fsync` that begins now.
    pub fn on_file(tree: &'a Tree) -> Self {
        Self::begin(tree, tree.databases.cluster().settings().commit_timeout)
    }

    /// For a call that begins now, and may keep a directory locked.
    pub fn in_directory(tree: &'a Tree) -> Self {
        Self::begin(tree, tree.databases.cluster().settings().directory_timeout())
    }

    fn begin(tree: &'a Tree, timeout: Option<Duration>) -> Self {
        Self { tree, deadline: timeout.map(|timeout| Instant::now() + timeout) }
    }

    /// Waits a moment. Returns false if the wait has to end.
    async fn goes_on(&self) -> bool {
        let is_over = self.tree.is_stopped()
            || self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
            || procfs::is_thread_ending(calling_thread());
        if !is_over {
            self.tree.sleep(CALLER_POLL_INTERVAL).await;
        }
        !is_over
    }

    /// Repeats an attempt for as long as it finds the cluster unavailable.
    pub async fn repeat<F>(&self, attempt: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        loop {
            let error = match attempt().await {
                Err(error) if error.is_unavailable() => error,
                Err(error @ FileError::VotersChanged) => error,
                decided => return decided,
            };
            loop {
                if !self.goes_on().await {
                    return Err(error);
                }
                if self.tree.databases.cluster().hears_majority() {
                    break;
                }
            }
        }
    }

    /// Waits until the transaction of the tree with this number is refused, or this node shows it.
    pub async fn is_committed(&self, undecided: Undecided, txid: Txid) -> Result<bool> {
        loop {
            match undecided.is_accepted() {
                Some(false) => return Ok(false),
                Some(true) if self.tree.position().txid >= txid => return Ok(true),
                _ if self.goes_on().await => {}
                _ => return Err(FileError::Cluster(undecided.into())),
            }
        }
    }
}
