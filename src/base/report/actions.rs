//! The results of two actions of the API: a *barrier*, which waits until this node has everything that was committed
//! before, and a *switchover*, which makes another node the leader.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// This node has caught up with everything that was committed before the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BarrierPassed {
    /// The last log entry that is visible here.
    pub index: u64,
}

/// The result of a switchover.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "lowercase")]
pub enum Switchover {
    /// This node is the leader now.
    Done { leader: String },
    /// This node was asked to take over, but has not done so within the timeout.
    Accepted { to: String },
}

/// The request is not possible at the moment. Try again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unavailable(pub String);

/// Why a switchover failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SwitchoverError {
    /// The target is unknown, or cannot take over: for example, it lacks entries.
    #[error("{0}")]
    Refused(String),
    /// No switchover is possible at the moment: there is no leader or no quorum.
    #[error("{0}")]
    Unavailable(String),
}
