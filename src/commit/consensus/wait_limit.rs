//! Decides when a call stops waiting for its *verdict*, the Raft log's decision to accept or refuse its change.
//!
//! Without a quorum, that wait can be long. [`WaitLimit`] says what ends it early, and [`Callers`] finds out when the
//! waiting program is being killed.
//!
//! The kernel cannot end a process before its FUSE requests are answered, so a pidfd would never become readable. It
//! reports only the first signal of a request, fatal or not (`request_wait_answer`, fs/fuse/dev.c). So one thread reads
//! the pending signals from `/proc` for all waiting calls, usually one file for each process. It sleeps in proportion to
//! its work, and ends with the last call.
//!
//! # Rules
//! - **No answer before the verdict.** A call whose change may still be committed gets no answer before its verdict. Only
//!   the death of the caller, the end of the daemon or the operator's timeout ends that wait, and Ctrl-C that of a `close`
//!   or an `fsync`. An exit counts as a `close`. Without this, a COMMIT fails during an outage and is committed
//!   afterwards, and the program pays twice.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;

use super::callers::CALLER_POLL_INTERVAL;

/// Makes a future that ends when the caller that waits has been killed.
pub type UntilKilled = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The conditions that end the wait for a verdict early. The outcome of the proposal is then open, so a program's call
/// has a timeout only if the operator has set one.
#[derive(Clone)]
pub struct WaitLimit {
    pub timeout: Option<Duration>,
    /// Watches the waiting program. It is `None` if no program waits.
    pub until_killed: Option<UntilKilled>,
    /// Says whether the caller's lock on an ordinary file has expired. Its proposal is then given up, and it still waits
    /// for the verdict.
    pub has_lost_lock: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl WaitLimit {
    /// Only the verdict ends the wait.
    pub const NONE: Self = Self { timeout: None, until_killed: None, has_lost_lock: None };

    /// The limit for the daemon's own work.
    pub fn after(timeout: Duration) -> Self {
        Self { timeout: Some(timeout), until_killed: None, has_lost_lock: None }
    }

    /// Whether the proposal may be sent, or sent again. It may not after the caller has lost a lock, because the next
    /// holder may have done the same work by the time a quorum is back.
    pub(crate) fn may_propose(&self) -> bool {
        self.has_lost_lock.as_ref().is_none_or(|has_lost_lock| !has_lost_lock())
    }

    /// Ends when the caller is being killed, and never if no program waits.
    pub(crate) async fn until_killed(&self) {
        let Some(until_killed) = &self.until_killed else { return pending().await };
        // Nearly all calls end sooner, and their callers need not be watched.
        sleep(CALLER_POLL_INTERVAL).await;
        until_killed().await;
    }

    /// Ends at the timeout, or when the caller is being killed.
    pub(crate) async fn until_reached(&self) {
        match self.timeout {
            Some(timeout) => _ = tokio::time::timeout(timeout, self.until_killed()).await,
            None => self.until_killed().await,
        }
    }
}
