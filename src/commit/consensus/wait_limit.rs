//! Decides when a call stops waiting for its *verdict*, the Raft log's decision to accept or refuse its change.
//!
//! Without a quorum, that wait can be long. [`WaitLimit`] says what ends it early. The code that handles a program's
//! request builds the limit, and uses [`super::caller_watch`] to learn that the program is being killed.
//!
//! # Rules
//! - **No answer before the verdict.** A call whose change may still be committed gets no answer before its verdict.
//!   Only the death of the caller, the end of the daemon or the operator's timeout ends that wait. Ctrl-C also ends the
//!   wait of a `close` or an `fsync`, and the exit of a process counts as a `close`. Without this, a COMMIT could fail
//!   during an outage and be committed afterwards, and a program that repeats it would make the change twice.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;

use super::caller_watch::CALLER_POLL_INTERVAL;

/// Makes a future that ends when the caller that waits has been killed.
pub type UntilKilled = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// When to give a proposal up, and to stop waiting for its verdict. The caller then cannot know whether its change is
/// committed, so a program's call has a timeout only if the operator has set one.
#[derive(Clone)]
pub struct WaitLimit {
    pub timeout: Option<Duration>,
    /// Watches the waiting program. It is `None` if no program waits.
    pub until_killed: Option<UntilKilled>,
    /// Says whether the program has lost an `flock` or `fcntl` lock, which happens when its node is cut off from the
    /// cluster for too long. That does not end the wait, but the proposal is not sent again ([`Self::may_propose`]).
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
