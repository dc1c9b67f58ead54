//! The node's background tasks, which end with the node.
//!
//! Background work is spawned here, not with `tokio::spawn`. A stop has two steps. [`Tasks::mark_stopping`] marks the
//! node as stopping, so that load balancers send their clients elsewhere. The tasks continue, because the leadership
//! still has to be handed over. [`Tasks::stop`] then ends each task at the next point where it waits.

use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use litefs_py_base::panics;

/// The background tasks of one node.
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    stop_announced: CancellationToken,
    stop: CancellationToken,
}

impl Tasks {
    /// Spawns a task that ends at the stop. A panic in it is reported to the process's watcher of panics.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(panics::watch_task(task)));
    }

    /// Marks the node as stopping. The tasks keep running.
    pub fn mark_stopping(&self) {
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
        tasks.mark_stopping();
        assert!(tasks.is_stopping());
        assert_eq!(tasks.tracker.len(), 1);
        tasks.stop(Duration::from_secs(5)).await;
        assert_eq!(tasks.tracker.len(), 0);
    }

    #[tokio::test]
    async fn a_panic_is_noticed() {
        Tasks::default().spawn(async { panic!("on purpose") });
        tokio::time::timeout(Duration::from_secs(30), panics::wait_for_panic()).await.unwrap();
    }
}
