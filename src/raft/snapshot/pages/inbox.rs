//! What a node needs to receive databases: where their files go, and which transfer may write them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use crate::replica::Replica;
use crate::snapshot::pages::{self, ReceivePermits};
use crate::snapshot::spool::Spool;
use crate::transfer_progress::DatabaseTransfers;

pub struct Inbox {
    pub directory: PathBuf,
    /// This node's databases: pages that they already have are not sent.
    pub replica: Arc<dyn Replica>,
    pub transfers: Arc<DatabaseTransfers>,
    pub permits: ReceivePermits,
    next_spool: AtomicU64,
}

impl Inbox {
    pub fn new(
        directory: &Path,
        replica: Arc<dyn Replica>,
        transfers: Arc<DatabaseTransfers>,
    ) -> Self {
        let permits = ReceivePermits::default();
        let next_spool = AtomicU64::new(0);
        Self { directory: directory.to_owned(), replica, transfers, permits, next_spool }
    }

    /// At a start: removes what an earlier process left and nobody can use any more.
    pub fn clean(directory: &Path, now: SystemTime) -> io::Result<()> {
        Spool::clean(directory)?;
        pages::clean(directory, now)
    }

    /// A new directory to receive files in.
    pub fn spool(&self) -> io::Result<Spool> {
        let number = self.next_spool.fetch_add(1, Ordering::Relaxed);
        Spool::new(&self.directory, number)
    }
}
