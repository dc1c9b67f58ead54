//! Reads and withdraws approvals, and keeps a copy of them in the data directory.
//!
//! An *approval* is the record in the Raft log by which root allows all machines to run one definition of an
//! application. A machine runs a definition only if its hash is in the local copy, so that write access to the mount is
//! not enough to run code as root.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::parts::NodeContext;
use crate::upgrade::METADATA_IN_LOG;
use litefs_py_base::applications::ApplicationError;
use litefs_py_base::approvals::{self, Approval, Approvals};
use litefs_py_logic::cluster::Change;
use litefs_py_members::ChangeFailure;

/// How long the log may take for a request, and to confirm that this node is up to date.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

/// Gives access to the approvals in the log, and writes this machine's copy of them.
pub struct ApprovalStore {
    context: Arc<NodeContext>,
    /// Held while the copy is written, so that an older one never replaces a newer one.
    copying: Arc<Mutex<()>>,
}

impl ApprovalStore {
    pub fn new(context: &Arc<NodeContext>) -> Arc<Self> {
        Arc::new(Self { context: Arc::clone(context), copying: Arc::default() })
    }

    /// Returns the current approvals, as a quorum confirms them. The copy has them when this returns.
    pub async fn present(&self) -> Result<Approvals, ApplicationError> {
        let caught_up = tokio::time::timeout(QUORUM_TIMEOUT, self.context.raft.catch_up()).await;
        caught_up.map_err(|_| {
            ApplicationError::Unavailable(
                "no quorum confirms the approvals; are the nodes up?".into(),
            )
        })?;
        self.context.peers.require_version(METADATA_IN_LOG, "an added application").await?;
        self.copy().await
    }

    /// Ends the approval with this revision, and returns the approvals afterwards.
    pub async fn withdraw(
        &self,
        name: String,
        revision: u64,
    ) -> Result<Approvals, ApplicationError> {
        self.context.peers.require_version(METADATA_IN_LOG, "an added application").await?;
        let changed = format!("{name} was changed elsewhere at the same time; try again");
        let approval = Approval { revision: revision.saturating_add(1), definition: None };
        let change = Change::Approve { name, approval };
        match self.context.peers.propose(change, "an approval", QUORUM_TIMEOUT).await {
            Ok(_) => self.present().await,
            Err(ChangeFailure::Refused(_)) => Err(ApplicationError::Unavailable(changed)),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Writes the approvals of the log into the copy, and returns them. This node must have caught up since its start.
    pub async fn copy(&self) -> Result<Approvals, ApplicationError> {
        let copying = Arc::clone(&self.copying).lock_owned().await;
        let all = Approvals::clone(self.context.raft.state().approvals());
        let data_dir = self.context.config.data_dir.clone();
        let done = tokio::task::spawn_blocking(move || {
            let _copying = copying;
            approvals::write(&data_dir, &all).map(|()| all)
        })
        .await;
        done.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            let place = self.context.config.data_dir.display();
            ApplicationError::Unavailable(format!("cannot keep the approvals in {place}: {error}"))
        })
    }
}
