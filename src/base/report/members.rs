//! The operator's requests that change the members of the cluster, and their answers.
//!
//! The HTTP API turns a command such as `litefs-py member remove` into a [`MemberRequest`], which the Raft leader
//! carries out. The leader's answer is a [`Told`] (what the operator is told) on success, and a [`MemberRefusal`]
//! otherwise. The requests fall into five groups:
//!
//! - Adding, removing and changing a node.
//! - Managing *tokens*. A token is a secret with which one new node can join.
//! - Adding or removing the *witness*, which stores no data, and only decides which of two nodes may continue alone.
//! - Replacing the CA that signs the nodes' certificates ([`CaStep`]).
//! - Upgrading the *tree*, the internal database that stores the mount's directories and files. Its older formats hold
//!   large files too. From format 3 on, their content is kept beside it, in immutable files called *blocks*. The upgrade
//!   moves that content out, and then rebuilds the tree to make it smaller ([`FilesUpgrade`]).
//!
//! The doc comments of types with `JsonSchema` are the text of the API's reference, so notes for developers on those
//! types are plain comments.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::NodeId;

/// A request to the leader. In JSON, the field `wish` names the variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "wish", rename_all = "snake_case")]
pub enum MemberRequest {
    /// Create a token with which one node can join.
    CreateToken {
        learner: bool,
        ttl_seconds: u64,
    },
    ListTokens,
    RevokeToken {
        id: String,
    },
    /// Add a node that has a certificate already.
    Add {
        name: String,
        address: String,
        learner: bool,
    },
    Remove {
        name: String,
    },
    /// Make a learner a voter.
    Promote {
        name: String,
    },
    /// Make a voter a learner.
    Demote {
        name: String,
    },
    /// Change the address of a node.
    SetAddress {
        name: String,
        address: String,
    },
    /// Add a witness, or change the address of the present one.
    AddWitness {
        address: String,
        /// The secret that the witness requires with each request. It is not a token for joining.
        token: String,
    },
    RemoveWitness,
    /// Replace the cluster's CA.
    RotateCa,
    /// Report the progress of the CA's replacement.
    CaStatus,
    /// Move the large files of an old tree into blocks, rebuild the tree without them, and report the progress.
    UpgradeFiles,
}

/// The answer to a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum Told {
    /// The new token. It is shown only this once.
    Token {
        token: String,
        id: String,
        expires_seconds: u64,
    },
    // The answer to `ListTokens`.
    Tokens {
        tokens: Vec<TokenStatus>,
    },
    // The answer to `RevokeToken`.
    Revoked {
        id: String,
    },
    /// The change was made.
    Done {
        // The name and the id of the member that was changed.
        name: String,
        id: NodeId,
    },
    /// The witness at this address was added or removed.
    Witness {
        address: String,
        /// What is left to do, or to know.
        note: Option<String>,
    },
    /// The change has begun, and continues by itself.
    Accepted {
        // The change, described for the operator.
        what: String,
    },
    /// The cluster's CA, and the progress of its replacement.
    Ca {
        /// The SHA-256 of the certificate that signs now.
        sha256: String,
        step: CaStep,
        /// The members for which the next step waits.
        waits_for: Vec<WaitsFor>,
    },
    /// The tree has format 3. `upgrade` says how far its old content has been moved into blocks.
    Files {
        upgrade: FilesUpgrade,
    },
}

/// The step that the upgrade of the tree has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum FilesUpgrade {
    /// The leader is moving large files into blocks. At least `files` of them are left.
    Packing {
        files: u64,
    },
    /// The old copies of these files have to expire before the tree can be rebuilt.
    // That is, the tree still has the content that was moved into blocks, until nothing can be reading it any more.
    Expiring,
    Done,
    /// The tree has too many small files to be rebuilt. It reuses its free space, but does not give it back.
    DoneWithoutRebuild,
}

/// The step that the replacement of the CA has reached.
// A replacement goes from `Spreading` through `Renewing` to `Done`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CaStep {
    /// The CA is not being replaced.
    Done,
    /// The members learn to trust the new CA. The old one still signs.
    Spreading,
    /// The new CA signs. The members get new certificates.
    Renewing,
}

/// A member that is not ready for the next step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WaitsFor {
    pub name: String,
    pub why: String,
}

/// A change of a member that was accepted, and is not done yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WaitingChange {
    pub change: MemberChange,
    /// What it waits for, in words.
    pub why: String,
}

/// The kinds of changes, in the order in which the leader tries them.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "lowercase")]
pub enum MemberChange {
    Removal,
    Demotion,
    Promotion,
}

impl WaitingChange {
    /// Tells operators in one line what the change of the member `name` waits for, and how to cancel it.
    #[must_use]
    pub fn describe(&self, name: &str) -> String {
        // The opposite request cancels a change that is still waiting.
        let (change, undo) = match self.change {
            MemberChange::Removal => ("removal", "promote"),
            MemberChange::Demotion => ("demotion", "promote"),
            MemberChange::Promotion => ("promotion", "demote"),
        };
        format!(
            "the {change} of {name} waits: {}; litefs-py member {undo} {name} cancels it",
            self.why
        )
    }
}

/// A token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TokenStatus {
    pub id: String,
    /// When the token expires, in seconds since 1970.
    pub expires_seconds: u64,
    /// `voter` or `learner`.
    pub role: String,
    pub state: TokenUse,
    /// The node that used it.
    pub node: Option<String>,
}

// What has become of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TokenUse {
    Unused,
    Used,
    Revoked,
    Expired,
}

/// Why a request failed. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum MemberRefusal {
    /// There is no such member or token.
    #[error("{0}")]
    Unknown(String),
    /// The name exists already, the change was made before, or another change is in progress.
    #[error("{0}")]
    Conflict(String),
    /// The change would be harmful in the present state of the cluster.
    #[error("{0}")]
    Refused(String),
    /// There is no leader, or it has just changed. The request was not started.
    #[error("{0}")]
    NoLeader(String),
    /// The change is not possible at the moment, because there is no quorum or no answer.
    #[error("{0}")]
    Unavailable(String),
}
