//! What only a machine itself knows about applications: the approvals in its data directory, and its journal.

use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};

use super::journal;
use super::messages::unavailable;
use litefs_py_base::NodeId;
use litefs_py_base::applications::{ApplicationError, ApplicationLog, LogRequest};
use litefs_py_base::approvals::{self, Approvals};
use litefs_py_members::Peers;
use litefs_py_mesh::{CallError, Endpoint, Json};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

type Result<T> = std::result::Result<T, ApplicationError>;

/// Each side stores what is newer in the other's approvals. Earlier versions do not know this call.
pub type ApprovalsCall = Endpoint<89, Json<Approvals>, Json<Result<Approvals>>>;

/// Earlier versions do not know this call.
pub type LogCall = Endpoint<91, Json<NamedLogRequest>, Json<Result<ApplicationLog>>>;

#[derive(Serialize, Deserialize)]
pub struct NamedLogRequest {
    pub name: String,
    pub request: LogRequest,
}

impl NamedLogRequest {
    pub async fn answer(&self) -> Result<ApplicationLog> {
        journal::read(&self.name, &self.request).await
    }
}

pub struct Machines {
    pub peers: Peers,
    pub data_dir: PathBuf,
}

impl Machines {
    pub async fn merge_approvals(&self, offered: Approvals) -> Result<Approvals> {
        let data_dir = self.data_dir.clone();
        let merged = tokio::task::spawn_blocking(move || approvals::merge(&data_dir, offered));
        let merged = merged.await.unwrap_or_else(|error| Err(error.into()));
        let directory = self.data_dir.display();
        merged.map_err(|error| {
            unavailable(&format!("cannot use the approvals in {directory}: {error}"))
        })
    }

    /// Exchanges the approvals with all members in reach. It fails unless a quorum has taken part, so an approval that
    /// this has returned twice survives the loss of a machine, and is never missed by a later call.
    pub async fn exchange_approvals(&self) -> Result<Approvals> {
        let (me, mut all) = (self.peers.me(), self.merge_approvals(Approvals::new()).await?);
        let known = self.peers.known();
        let others = known.members.keys().filter(|id| **id != me && self.peers.is_up(**id));
        let ask = async |id: NodeId| {
            (id, ApprovalsCall::call(&self.peers, id, &all, ANSWER_TIMEOUT).await)
        };
        let mut answered = vec![me];
        for (id, answer) in join_all(others.copied().map(ask)).await {
            if let Ok(Ok(theirs)) = answer {
                answered.push(id);
                if theirs != all {
                    all = self.merge_approvals(theirs).await?;
                }
            }
        }
        if self.peers.quorum_to_ask().0.is_met(|id| answered.contains(&id)) {
            return Ok(all);
        }
        Err(unavailable("no quorum has answered; are the nodes up, and do they run this version?"))
    }

    pub async fn log(&self, node: NodeId, request: NamedLogRequest) -> Result<ApplicationLog> {
        if node == self.peers.me() {
            return request.answer().await;
        }
        let timeout = journal::READ_TIMEOUT + ANSWER_TIMEOUT;
        match LogCall::call(&self.peers, node, &request, timeout).await {
            Ok(answer) => answer,
            Err(CallError::UnknownMethod { .. }) => Err(ApplicationError::Refused(format!(
                "{} runs an earlier version of litefs-py; upgrade it",
                self.peers.name_of(node)
            ))),
            Err(error) => Err(unavailable(&error)),
        }
    }
}
