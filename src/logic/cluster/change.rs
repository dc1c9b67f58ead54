//! The Raft log entries that change the cluster's state without changing the content of a database.
//!
//! A node proposes a [`Change`] when an operator or the leader alters the membership, the certificate authority, an
//! application or a setting. Every node applies it with [`super::State::apply_change`], which passes it to the part of
//! the state that it concerns. That part accepts or refuses it, in the same way on every node. No clock is read then,
//! so a change that depends on the time carries the proposer's.
//!
//! The order of the variants and fields is part of the format of the log. A cluster has a [`ClusterVersion`], which all
//! its members understand, and a newer kind of change has to wait for it ([`Change::needed_version`]).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::applications::ApplicationChange;
use super::{
    Authority, BackupClaims, Cursors, Imported, IntendedRole, LeaseChange, Node,
    WitnessRegistration,
};
use litefs_py_base::approvals::Approval;
use litefs_py_base::{ClusterVersion, DatabaseName, EngineKind, Incarnation, NodeId, Position};

/// A log entry that changes no database's content.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    /// Creates a token with which one new node can join, in the given role.
    CreateToken {
        id: String,
        secret_sha256: [u8; 32],
        /// When the token expires, in seconds since 1970.
        expires: u64,
        /// The role of the node that joins: voter or learner.
        #[serde(rename = "part")]
        role: IntendedRole,
        /// The proposer's time, in seconds since 1970.
        now: u64,
    },
    RevokeToken {
        id: String,
    },
    /// Admits a node, and uses up its token.
    Admit {
        /// The token's id.
        token: String,
        /// The SHA-256 of the public key that the node has presented.
        key_sha256: [u8; 32],
        /// The number that the proposer picked, which is higher than all that were ever assigned.
        node: NodeId,
        name: String,
        address: String,
        /// The proposer's time, in seconds since 1970.
        now: u64,
    },
    /// Creates or replaces what the registry has about a node, including its role.
    Register {
        node: NodeId,
        record: Node,
    },
    /// Replaces the certificate authority.
    #[serde(rename = "Certify")]
    ReplaceAuthority(Authority),
    /// Changes the lease that names the primary if LiteFS is the cluster's engine.
    Lease(LeaseChange),
    /// Announces that the next transaction of a database has all of its pages in a new size.
    #[serde(rename = "Resize")]
    SetPageSize(Resize),
    /// Changes an application.
    Application(ApplicationChange),
    /// Adds, moves or removes the witness, which decides which of two nodes may continue alone.
    #[serde(rename = "Witness")]
    SetWitness(Option<WitnessRegistration>),
    /// Raises the cluster's version. It is proposed only while every member runs a release that knows that version.
    #[serde(rename = "Raise")]
    RaiseVersion {
        version: ClusterVersion,
        /// The settings, webhook cursors, backup claims and approvals, which a cluster of version 4 keeps in files
        /// beside the log. They enter the state here. A cluster of any later version ignores this field.
        imported: Box<Imported>,
    },
    /// Changes settings on all nodes. It has their values as JSON, by their keys.
    Settings(BTreeMap<String, String>),
    /// Records the last event that each of these webhooks has acknowledged.
    Cursors(Cursors),
    /// Adds the random numbers that leaders write into the backup, by which the cluster recognises it as its own.
    #[serde(rename = "Claims")]
    AddBackupClaims(BackupClaims),
    /// Replaces the approval of an application, which names the *definition* (options, files and images) that the
    /// machines may run. It is refused unless its revision is one above the present one. Only root can request it.
    Approve {
        name: String,
        approval: Approval,
    },
    /// Records whether the built-in engine or LiteFS replicates the databases. It is refused if the cluster has the
    /// other.
    Engine(EngineKind),
}

impl Change {
    /// Returns the version that the cluster must have before this change enters its log, so that every member can read
    /// it.
    #[must_use]
    pub fn needed_version(&self) -> ClusterVersion {
        match self {
            Self::Application(change) => change.needed_version(),
            // In version 4, settings and the like are in files. `RaiseVersion` would overwrite these changes with them.
            Self::Settings(_)
            | Self::Cursors(_)
            | Self::AddBackupClaims(_)
            | Self::Approve { .. }
            | Self::Engine(_) => ClusterVersion::V5,
            Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::Admit { .. }
            | Self::Register { .. }
            | Self::ReplaceAuthority(_)
            | Self::Lease(_)
            | Self::SetPageSize(_)
            | Self::SetWitness(_)
            | Self::RaiseVersion { .. } => ClusterVersion::V4,
        }
    }
}

/// Lets the page size of a database change with the transaction that is made on `base`, the database's present
/// transaction number and checksum. `incarnation` tells the database from an earlier one of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resize {
    pub database: DatabaseName,
    pub incarnation: Incarnation,
    pub base: Position,
    /// The new page size in bytes.
    pub page_size: u32,
}

/// Why the state machine has refused a [`Change`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum ChangeRefusal {
    #[error("a token with this id already exists")]
    TokenExists,
    #[error(
        "there are too many tokens; revoked and used ones are removed a week after they expire"
    )]
    TooManyTokens,
    #[error("the token is not known here, or expired long ago; make a new one")]
    TokenUnknown,
    #[error("the token was used already; make a new one")]
    TokenUsed,
    #[error("the token was revoked; make a new one")]
    TokenRevoked,
    #[error("the token has expired; make a new one")]
    TokenExpired,
    #[error("another member has this name; choose another, or remove that member first")]
    NameTaken,
    #[error("this number was given to another node before; numbers are never used again")]
    NumberTaken,
    #[error("another session holds the lease")]
    LeaseHeld,
    #[error("this node is not chosen to hold the lease")]
    NotChosen,
    #[error("the session is not the one that holds the lease")]
    SessionUnknown,
    #[error("LiteFS's cluster has another id already")]
    OtherCluster,
    #[error("the database has changed since")]
    DatabaseChanged,
    #[error("a name or an id is too long")]
    TooLong,
    #[error("the application has changed since")]
    ApplicationChanged,
    #[error("this is not the cluster's engine")]
    OtherEngine,
}
