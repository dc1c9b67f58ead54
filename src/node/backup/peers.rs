//! What nodes ask each other about the backup, in JSON.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::backup::{Claim, Claims};
use crate::core::{DatabaseName, NodeId};
use crate::mesh::CallError;
use crate::node::members::Membership;
use crate::node::methods::BACKUP;

/// How long another node may take for what it can answer at once.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Store these claims, and answer with all that you know.
    Claims(Claims),
    /// What does your clock say?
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

#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    #[error("it runs a version without backups")]
    EarlierVersion,
    #[error("{0}")]
    Failed(String),
}

pub struct Peers {
    pub membership: Arc<Membership>,
    /// Held while the file of claims is changed.
    claims_lock: Mutex<()>,
}

impl Peers {
    pub fn new(membership: &Arc<Membership>) -> Arc<Self> {
        Arc::new(Self { membership: Arc::clone(membership), claims_lock: Mutex::default() })
    }

    /// The folder for files on their way to or from a target.
    pub fn scratch(&self) -> PathBuf {
        self.membership.config.data_dir.join("backup")
    }

    pub async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<T, String> {
        self.call(node, request, timeout).await.map_err(|error| error.to_string())
    }

    pub async fn call<T: DeserializeOwned>(
        &self,
        node: NodeId,
        request: &Request,
        timeout: Duration,
    ) -> Result<T, PeerError> {
        let failed = |error: serde_json::Error| PeerError::Failed(error.to_string());
        let request = serde_json::to_vec(request).map_err(failed)?;
        match self.membership.mesh.call(node, BACKUP, request.into(), timeout).await {
            Ok(answer) => serde_json::from_slice(&answer).map_err(failed),
            Err(CallError::UnknownMethod { .. }) => Err(PeerError::EarlierVersion),
            Err(error) => Err(PeerError::Failed(error.to_string())),
        }
    }

    /// Stores claims on this node, and returns all that it knows.
    pub async fn store_claims(self: &Arc<Self>, more: Claims) -> Result<Claims, String> {
        let me = Arc::clone(self);
        let stored = tokio::task::spawn_blocking(move || {
            let _alone = me.claims_lock.lock();
            Claims::update(&me.membership.config.data_dir, |claims| claims.merge(&more))
        });
        stored.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }
}
