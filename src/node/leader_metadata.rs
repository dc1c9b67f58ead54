//! What a leader stores in the Raft log so that its successors can continue the backup and the webhooks.
//!
//! A *claim* is a random number that a leader also writes into the backup, by which the cluster recognises that backup
//! as its own. A *cursor* is the id of the last event that a webhook has acknowledged.

use std::sync::Arc;
use std::time::Duration;

use crate::parts::NodeContext;
use crate::upgrade::METADATA_IN_LOG;
use litefs_py_base::UpgradeUnfinished;
use litefs_py_logic::cluster::{BackupClaims, Change, Cursors};
use litefs_py_raft::ProposeError;

const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why claims or cursors could not be read or stored.
#[derive(Debug, thiserror::Error)]
pub enum LeaderMetadataError {
    #[error(transparent)]
    UpgradeUnfinished(#[from] UpgradeUnfinished),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("this node no longer leads")]
    NotLeading,
    #[error("no quorum has answered in time")]
    Timeout,
}

/// Reads and stores the claims and the cursors. Only a leader that has applied the first entry of its term may use it.
#[derive(Clone)]
pub struct LeaderMetadata {
    context: Arc<NodeContext>,
}

impl LeaderMetadata {
    pub fn new(context: &Arc<NodeContext>) -> Self {
        Self { context: Arc::clone(context) }
    }

    pub async fn claims(&self) -> Result<BackupClaims, LeaderMetadataError> {
        self.context.peers.require_version(METADATA_IN_LOG, "the backup").await?;
        Ok(BackupClaims::clone(self.context.raft.state().claims()))
    }

    /// Adds claims to the log. Every later leader has them when this returns.
    pub async fn add_claims(
        &self,
        term: u64,
        claims: BackupClaims,
    ) -> Result<(), LeaderMetadataError> {
        let present = Arc::clone(self.context.raft.state().claims());
        let mut merged = BackupClaims::clone(&present);
        merged.merge(&claims);
        if merged == *present {
            return Ok(());
        }
        self.store(term, Change::AddBackupClaims(claims)).await
    }

    /// The id of the last event that this webhook is known to have acknowledged.
    pub async fn cursor(&self, url: &str) -> Result<Option<u64>, LeaderMetadataError> {
        self.context.peers.require_version(METADATA_IN_LOG, "a webhook").await?;
        Ok(self.context.raft.state().cursors().get(url).copied())
    }

    /// Stores cursors in the log. Every later leader has them when this returns.
    pub async fn move_cursors(&self, term: u64, moved: Cursors) -> Result<(), LeaderMetadataError> {
        self.store(term, Change::Cursors(moved)).await
    }

    async fn store(&self, term: u64, change: Change) -> Result<(), LeaderMetadataError> {
        let now = *self.context.raft.leadership().borrow();
        if !now.is_leader || now.term != term {
            return Err(LeaderMetadataError::NotLeading);
        }
        let stored =
            tokio::time::timeout(COMMIT_TIMEOUT, self.context.raft.change_registry(change));
        let _never_refused = stored.await.map_err(|_| LeaderMetadataError::Timeout)??.is_ok();
        Ok(())
    }
}
