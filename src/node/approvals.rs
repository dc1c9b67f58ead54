//! Rule 80: proposes the approvals that root hands in on this machine, and keeps the copy that its guards read.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;

use crate::parts::Parts;
use crate::upgrade::FILES_IMPORTED;
use litefs_py_base::applications::ApplicationError;
use litefs_py_base::approvals::{self, Approvals, Request};
use litefs_py_logic::cluster::Change;
use litefs_py_members::{ChangeFailure, Peers};
use litefs_py_raft::RaftNode;

/// How long the log may take for a request, and to confirm that this node is up to date.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);

pub struct ApprovalDesk {
    data_dir: PathBuf,
    peers: Peers,
    raft: Arc<RaftNode>,
    /// Held from taking the requests until their verdicts, so that no command gets an answer before that on its own.
    taking: Mutex<()>,
    /// Held while the copy is written, so that an older one never replaces a newer one.
    copying: Arc<Mutex<()>>,
}

impl ApprovalDesk {
    pub fn new(parts: &Parts) -> Arc<Self> {
        Arc::new(Self {
            data_dir: parts.config.data_dir.clone(),
            peers: parts.peers.clone(),
            raft: Arc::clone(&parts.raft),
            taking: Mutex::default(),
            copying: Arc::default(),
        })
    }

    /// The present approvals, after the verdicts on root's requests. The copy has them when this returns.
    pub async fn present(&self) -> Result<Approvals, ApplicationError> {
        let caught_up = tokio::time::timeout(QUORUM_TIMEOUT, self.raft.catch_up()).await;
        caught_up.map_err(|_| {
            ApplicationError::Unavailable(
                "no quorum confirms the approvals; are the nodes up?".into(),
            )
        })?;
        self.peers.require(FILES_IMPORTED, "an added application").await?;
        let _taking = self.taking.lock().await;
        for Request { name, approval } in self.on_disk(Request::take_all).await? {
            let change = Change::Approve { name, approval };
            match self.peers.propose(change, "an approval", QUORUM_TIMEOUT).await {
                // The command sees that the answer lacks its approval.
                Ok(_) | Err(ChangeFailure::Refused(_)) => {}
                Err(failure) => return Err(failure.into()),
            }
        }
        self.copy().await
    }

    /// Writes the approvals of the log into the copy, and returns them. This node must have caught up since its start.
    pub async fn copy(&self) -> Result<Approvals, ApplicationError> {
        let copying = Arc::clone(&self.copying).lock_owned().await;
        let all = Approvals::clone(self.raft.state().approvals());
        self.on_disk(move |data_dir| {
            let _copying = copying;
            approvals::write(data_dir, &all).map(|()| all)
        })
        .await
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ApplicationError> {
        let data_dir = self.data_dir.clone();
        let done = tokio::task::spawn_blocking(move || work(&data_dir)).await;
        done.unwrap_or_else(|error| Err(error.into())).map_err(|error| {
            let place = self.data_dir.display();
            ApplicationError::Unavailable(format!("cannot keep the approvals in {place}: {error}"))
        })
    }
}
