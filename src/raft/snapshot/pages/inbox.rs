//! What all transfers of databases into a node share. Only one of them at a time may write files.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::links::LinkError;
use crate::replica::Replica;
use crate::transfer_progress::DatabaseTransfers;

/// What a node needs to receive databases: where their files go, and which transfer may write them.
pub struct Inbox {
    pub directory: PathBuf,
    /// This node's databases. Pages that they already have need not be sent.
    pub replica: Arc<dyn Replica>,
    pub transfers: Arc<DatabaseTransfers>,
    pub permits: ReceivePermits,
}

impl Inbox {
    pub fn new(
        directory: &Path,
        replica: Arc<dyn Replica>,
        transfers: Arc<DatabaseTransfers>,
    ) -> Self {
        let permits = ReceivePermits::default();
        Self { directory: directory.to_owned(), replica, transfers, permits }
    }
}

/// The right to write into the files in which databases are received. A transfer keeps it for as long as it writes.
pub type ReceivePermit = Arc<OwnedMutexGuard<()>>;

/// Lets one transfer at a time have the [`ReceivePermit`].
pub struct ReceivePermits {
    busy: Arc<Mutex<()>>,
    /// The number of the newest snapshot that has begun to arrive.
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

    /// Takes the permit, and runs `work`, which receives a snapshot. If this is called for another snapshot meanwhile,
    /// the earlier `work` is cancelled, and the earlier call fails.
    pub async fn run_until_superseded<T, F>(
        &self,
        work: impl FnOnce(ReceivePermit) -> F,
    ) -> Result<T, LinkError>
    where
        F: Future<Output = Result<T, LinkError>>,
    {
        let mut own_number = 0;
        self.latest.send_modify(|latest| {
            *latest += 1;
            own_number = *latest;
        });
        let mut latest = self.latest.subscribe();
        let receiving = async {
            let permit = self.wait().await;
            work(permit).await
        };
        tokio::select! {
            outcome = receiving => outcome,
            _ = latest.wait_for(|number| *number != own_number) => {
                Err(LinkError::new("another snapshot has begun to arrive"))
            }
        }
    }
}
