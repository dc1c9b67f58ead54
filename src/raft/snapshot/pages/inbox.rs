//! What a node needs to receive databases: where their files go, and which transfer may write them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::replica::Replica;
use crate::snapshot::pages::ReceivePermits;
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
