//! The calls between nodes about the backup, and their messages in JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::leader_metadata::LeaderMetadataError;
use litefs_py_backup::{BackupClaim, DrillFindings};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{BackupRefusal, BackupStatus, Naming};
use litefs_py_mesh::{Call, CallError, calls};

/// The number that the calls about the backup share.
pub const BACKUP_METHOD: u8 = StatusCall::NUMBER;

calls! {
    /// Asks the leader how far each target is.
    pub StatusCall = 82: Json<()> as "Status" => Json<Vec<TargetReport>>;
    /// Asks the leader to upload what is new. The answer comes when the targets have it.
    pub NowCall = 82: Json<BackUpNowRequest> as "Now" => Json<Result<Vec<BackupStatus>, BackupRefusal>>;
    /// Asks a node to begin a drill, which is a test restore, or to say how far that is.
    pub DrillCall = 82: Json<DrillRequest> as "Drill" => Json<DrillStage>;
}

/// The timeout of calls that another node can answer at once.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// A target as the leader reports it to a follower. No node reads the claim, but release 0.5.0 expects a pair.
pub type TargetReport = (BackupStatus, Option<BackupClaim>);

/// A request to bring the backup up to date now.
#[derive(Debug, Serialize, Deserialize)]
pub struct BackUpNowRequest {
    /// Whether to upload also to a target that belongs to another cluster or history.
    pub takes_over: bool,
    pub timeout: Duration,
    /// Whether one target is enough for an answer.
    pub any_target: bool,
    /// The name of a restore point to give or to forget afterwards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<Naming>,
}

/// The leader's order to run a test restore from the target at `url`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrillRequest {
    /// A random number, by which a node tells a poll from a new order.
    pub id: u64,
    pub url: String,
    /// The random number that the leader has written into the target's catalog. It proves that both see the same
    /// target.
    pub claim: BackupClaim,
    /// The databases to restore, or `None` for all.
    pub only: Option<BTreeSet<DatabaseName>>,
}

/// How far a test restore is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DrillStage {
    Running,
    Ended(DrillFindings),
    /// This node cannot read the leader's catalog, for this reason.
    Impossible(String),
}

impl DrillStage {
    pub fn impossible(why: impl std::fmt::Display) -> Self {
        Self::Impossible(why.to_string())
    }
}

/// Why an exchange with other nodes about the backup failed.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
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
    Call(#[from] CallError),

    #[error(transparent)]
    Claims(#[from] LeaderMetadataError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_unchanged() {
        StatusCall::assert_wire(82, br#""Status""#, b"[]");
        let now =
            br#"{"Now":{"takes_over":true,"timeout":{"secs":5,"nanos":0},"any_target":false}}"#;
        NowCall::assert_wire(82, now, br#"{"Ok":[]}"#);
        let drill = br#"{"Drill":{"id":1,"url":"u","claim":{"term":2,"random":3},"only":null}}"#;
        DrillCall::assert_wire(82, drill, br#""Running""#);
    }
}
