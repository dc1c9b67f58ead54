//! The state that the nodes keep beside the Raft log, so that earlier versions can still read that log.
//!
//! Each [`Kind`](value::Kind) of it has a file, a call and a rule for merging. [`SharedValue`] does the rest.

mod kinds;
mod setting;
mod settings;
mod value;

use std::sync::Arc;

pub use kinds::{ApprovalsCall, ApprovalsFile, ClaimsFile, CursorsCall, CursorsFile};
pub use setting::Settings;
pub use settings::ClusterSettings;
pub use value::{ShareError, SharedValue};

use crate::parts::Parts;
use crate::runtime_config::RuntimeConfig;

#[derive(Clone)]
pub struct SharedState {
    pub approvals: SharedValue<ApprovalsFile>,
    pub claims: SharedValue<ClaimsFile>,
    pub cursors: SharedValue<CursorsFile>,
    pub settings: SharedValue<ClusterSettings>,
}

impl SharedState {
    pub fn open(parts: &Parts, config: &Arc<RuntimeConfig>) -> Self {
        let Parts { peers, directory, .. } = parts;
        let data_dir = || parts.config.data_dir.clone();
        let settings = ClusterSettings::open(directory.part("cluster-settings.json"), config);
        Self {
            approvals: SharedValue::new(peers, ApprovalsFile { data_dir: data_dir() }),
            claims: SharedValue::new(peers, ClaimsFile { data_dir: data_dir() }),
            cursors: SharedValue::new(peers, CursorsFile::open(directory.part("webhook-cursors"))),
            settings: SharedValue::new(peers, settings),
        }
    }

    /// Rule 99: gives a quorum all that this node knows, so that nothing from the time of a loan is lost with it.
    pub async fn exchange_all(&self) -> Result<(), ShareError> {
        let Self { approvals, claims, cursors, settings } = self;
        approvals.exchange().await?;
        claims.exchange().await?;
        cursors.exchange().await?;
        settings.exchange().await.map(drop)
    }
}
