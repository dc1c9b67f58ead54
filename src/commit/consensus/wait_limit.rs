//! What ends the wait for a verdict before the verdict comes.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

/// How often a waiting request looks after its caller. The kernel cannot end a process before its request is answered,
/// and it reports only the first signal, fatal or not (`request_wait_answer`, fs/fuse/dev.c).
pub const CALLER_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Says whether the caller that waits has been killed.
pub type IsKilled = Arc<dyn Fn() -> bool + Send + Sync>;

/// When the limit is reached, the outcome of a proposal is open. So a program's call has a timeout only if the operator
/// has set one (Rule 144).
#[derive(Clone)]
pub struct WaitLimit {
    pub timeout: Option<Duration>,
    /// `None`: no program waits.
    pub is_killed: Option<IsKilled>,
    /// Says whether the caller has lost a lock. Its proposal is then abandoned, and it still waits for the verdict.
    pub has_lost_lock: Option<Arc<dyn Fn() -> bool + Send + Sync>>,
}

impl WaitLimit {
    /// Only the verdict ends the wait.
    pub const NONE: Self = Self { timeout: None, is_killed: None, has_lost_lock: None };

    /// The limit for the daemon's own work.
    pub fn after(timeout: Duration) -> Self {
        Self { timeout: Some(timeout), is_killed: None, has_lost_lock: None }
    }

    /// Rule 142: the next holder of a lock may have done the same work by the time a quorum is back.
    pub(crate) fn may_propose(&self) -> bool {
        self.has_lost_lock.as_ref().is_none_or(|has_lost_lock| !has_lost_lock())
    }

    pub(crate) async fn until_killed(&self) {
        let Some(is_killed) = &self.is_killed else { return pending().await };
        sleep(CALLER_POLL_INTERVAL).await;
        while !is_killed() {
            sleep(CALLER_POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn until_reached(&self) {
        match self.timeout {
            Some(timeout) => _ = tokio::time::timeout(timeout, self.until_killed()).await,
            None => self.until_killed().await,
        }
    }
}
