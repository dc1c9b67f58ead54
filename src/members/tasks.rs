//! The node's background tasks, which end with the node.
//!
//! Background work is spawned here, not with `tokio::spawn`. A stop has two steps. [`Tasks::announce_stop`] marks the
//! node as stopping, so that load balancers send their clients elsewhere. The tasks continue, because the leadership
//! still has to be handed over. [`Tasks::stop`] then ends each task at the next point where it waits.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Debug, Clone, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    stop_announced: CancellationToken,
    stop: CancellationToken,
    panic: CancellationToken,
}

impl Tasks {
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        let panic = self.panic.clone();
        let task = AssertUnwindSafe(task).catch_unwind().map(move |ended| {
            if ended.is_err() {
                panic.cancel();
            }
        });
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    /// Waits until a task has panicked. Nothing does its work after that, so the node has to be restarted.
    pub async fn panicked(&self) {
        self.panic.cancelled().await;
    }

    pub fn announce_stop(&self) {
        self.stop_announced.cancel();
    }

    pub fn is_stopping(&self) -> bool {
        self.stop_announced.is_cancelled()
    }

    /// Ends all tasks, and waits until they have ended, for at most `timeout`.
    pub async fn stop(&self, timeout: Duration) {
        self.stop.cancel();
        self.tracker.close();
        if tokio::time::timeout(timeout, self.tracker.wait()).await.is_err() {
            tracing::warn!(tasks = self.tracker.len(), "background tasks did not end in time");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_end_at_the_stop_and_not_before() {
        let tasks = Tasks::default();
        tasks.spawn(std::future::pending::<()>());
        tasks.announce_stop();
        assert!(tasks.is_stopping());
        assert_eq!(tasks.tracker.len(), 1);
        tasks.stop(Duration::from_secs(5)).await;
        assert_eq!(tasks.tracker.len(), 0);
    }

    #[tokio::test]
    async fn only_a_panic_is_reported() {
        let tasks = Tasks::default();
        tasks.tracker.close();
        for panics in [false, true] {
            tasks.spawn(async move { assert!(!panics, "on purpose") });
            tasks.tracker.wait().await;
            assert_eq!(tasks.panicked().now_or_never().is_some(), panics);
        }
    }
}
