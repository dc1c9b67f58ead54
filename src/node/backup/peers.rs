//! What nodes ask each other about the backup, in JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::shared_state::ShareError;
use litefs_py_backup::{Claim, Claims};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_members::Peers;
use litefs_py_mesh::{CallError, Endpoint, Json};

/// The type of the answer, `T`, depends on the request. Earlier versions do not know this call.
pub type BackupCall<T = ()> = Endpoint<82, Json<Request>, Json<T>>;

/// The timeout of calls that another node can answer at once.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Store these claims, and answer with all that you know.
    Claims(Claims),
    /// What does your clock say? Since version 0.4.0, the health of a node tells that.
    Time,
    /// To the leader: how far is each target, and which claims do they have?
    Status,
    /// To the leader: send what is new, and answer when it is there.
    Now {
        takes_over: bool,
        timeout: Duration,
        #[serde(default)]
        any_target: bool,
    },
    /// Begin this drill, or say how far it is.
    Drill(DrillOrder),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillOrder {
    pub id: u64,
    pub url: String,
    /// What the leader has written into the catalog.
    pub claim: Claim,
    /// `None`: all databases.
    pub only: Option<BTreeSet<DatabaseName>>,
}

/// Why an exchange with other nodes about the backup failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("it runs a version without backups")]
    EarlierVersion,
    #[error("no leader is known")]
    NoLeader,
    #[error("this node no longer leads")]
    NotLeading,
    #[error("the node is stopping")]
    Stopping,
    /// This node has not applied everything that is committed.
    #[error(transparent)]
    NotCaughtUp(Box<dyn std::error::Error + Send + Sync>),
    #[error(transparent)]
    Call(CallError),

    #[error(transparent)]
    Claims(#[from] ShareError),
}

pub async fn ask<T: Serialize + DeserializeOwned>(
    peers: &Peers,
    node: NodeId,
    request: &Request,
    timeout: Duration,
) -> Result<T, PeerError> {
    BackupCall::call(peers, node, request, timeout).await.map_err(|error| match error {
        CallError::UnknownMethod { .. } => PeerError::EarlierVersion,
        error => PeerError::Call(error),
    })
}
