//! Holds back new transactions on the leader for some milliseconds, so that the backup can read several databases at
//! one entry of the log (Rule 51).

use std::sync::Arc;

use tokio::sync::{OwnedRwLockWriteGuard, RwLock};

#[derive(Default)]
pub struct CommitPause(Arc<RwLock<()>>);

impl CommitPause {
    /// No transaction enters the log until the result is dropped.
    pub async fn begin(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.0).write_owned().await
    }

    /// Waits for the end of a pause. The lock is fair, so transactions keep their order.
    pub async fn pass(&self) {
        if self.0.try_read().is_err() {
            drop(self.0.read().await);
        }
    }
}
