//! One transfer at a time writes into the files that databases are received in.

use std::future::Future;
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::links::LinkError;

/// The right to write into the files in which databases are received. A transfer keeps it for as long as it writes.
pub type ReceivePermit = Arc<OwnedMutexGuard<()>>;

/// Lets one transfer at a time have the [`ReceivePermit`].
pub struct ReceivePermits {
    busy: Arc<Mutex<()>>,
    /// Counts the snapshots that have begun to arrive.
    latest: watch::Sender<u64>,
}

impl Default for ReceivePermits {
    fn default() -> Self {
        Self { busy: Arc::default(), latest: watch::Sender::new(0) }
    }
}

impl ReceivePermits {
    /// Waits until the current transfer is over, and takes the permit.
    pub async fn wait(&self) -> ReceivePermit {
        Arc::new(Arc::clone(&self.busy).lock_owned().await)
    }

    /// Receives a snapshot with `work`. A later snapshot replaces an earlier one: the earlier work
    /// is dropped and answered with an error.
    pub async fn supersede<T, F>(
        &self,
        work: impl FnOnce(ReceivePermit) -> F,
    ) -> Result<T, LinkError>
    where
        F: Future<Output = Result<T, LinkError>>,
    {
        let mut mine = 0;
        self.latest.send_modify(|latest| {
            *latest += 1;
            mine = *latest;
        });
        let mut later = self.latest.subscribe();
        let all = async {
            let permit = self.wait().await;
            work(permit).await
        };
        tokio::select! {
            done = all => done,
            _ = later.wait_for(|latest| *latest != mine) => {
                Err(LinkError::new("another snapshot has begun to arrive"))
            }
        }
    }
}
