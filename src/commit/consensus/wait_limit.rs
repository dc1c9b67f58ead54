//! What ends the wait for a verdict before the verdict comes.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::sleep;

use super::callers::CALLER_POLL_INTERVAL;

/// Makes a future that ends when the caller that waits has been killed.
pub type UntilKilled = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// When the limit is reached, the outcome of a proposal is open. So a program's call has a timeout only if the operator
/// has set one (Rule 144).
#[derive(Clone)]
pub struct WaitLimit {
    pub timeout: Option<Duration>,
    /// `None`: no program waits.
    pub until_killed: Option<UntilKilled>,
    /// Says whether the caller has lost a lock. Its proposal is then abandoned, and it still waits for the verdict.
    pub has_lost_lock: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl WaitLimit {
    /// Only the verdict ends the wait.
    pub const NONE: Self = Self { timeout: None, until_killed: None, has_lost_lock: None };

    /// The limit for the daemon's own work.
    pub fn after(timeout: Duration) -> Self {
        Self { timeout: Some(timeout), until_killed: None, has_lost_lock: None }
    }

    /// Rule 142: the next holder of a lock may have done the same work by the time a quorum is back.
    pub(crate) fn may_propose(&self) -> bool {
        self.has_lost_lock.as_ref().is_none_or(|has_lost_lock| !has_lost_lock())
    }

    pub(crate) async fn until_killed(&self) {
        let Some(until_killed) = &self.until_killed else { return pending().await };
        // Nearly all calls end sooner, and their callers need not be watched.
        sleep(CALLER_POLL_INTERVAL).await;
        until_killed().await;
    }

    pub(crate) async fn until_reached(&self) {
        match self.timeout {
            Some(timeout) => _ = tokio::time::timeout(timeout, self.until_killed()).await,
            None => self.until_killed().await,
        }
    }
}
