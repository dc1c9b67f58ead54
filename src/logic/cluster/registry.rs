//! What the cluster knows about its members beyond Raft's membership: the node numbers that were assigned, the join
//! tokens, and the certificate authority.
//!
//! Raft's membership says who replicates and who votes. The registry says who *should*. The leader changes the
//! membership step by step until it matches the registry.
//!
//! As in k3s and Consul, a token works once and expires, and only the SHA-256 of its secret is stored. This module
//! reads no clock, so the proposer supplies the time.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::applications::{ApplicationChange, OperationStep, Step};
use super::{Authority, Claims, Cursors, Imported, LeaseChange, Refused, Registration};
use litefs_py_base::EngineKind;
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::OperationAction;
use litefs_py_base::{ClusterVersion, DatabaseName, Incarnation, NodeId, Position};

/// How many seconds a token is remembered after it expires, so that a late node can be told why it is refused.
const REMEMBERED: u64 = 7 * 24 * 3600;
/// The maximum number of tokens, including used and expired ones.
const TOKENS_MAX: usize = 1000;

/// The role that a node should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Part {
    /// Votes, and may write.
    Voter,
    /// Replicates only; its mount is read-only.
    Learner,
    /// The node is no longer a member. Its number is never assigned again.
    Removed,
    /// A voter that is to be removed as soon as that is safe. It stays a full member until then, and its removal can be
    /// cancelled.
    Leaving,
}

/// A node that has joined, or whose role was changed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(from = "StoredNode", into = "StoredNode")]
pub struct Node {
    pub name: String,
    /// `host:port` of its mesh. It is empty for a node that is leaving.
    pub address: String,
    pub part: Part,
}

impl Node {
    #[must_use]
    pub fn leaving(name: String) -> Self {
        Self { name, address: String::new(), part: Part::Leaving }
    }

    /// Whether the node is neither leaving nor removed.
    #[must_use]
    pub fn stays(&self) -> bool {
        matches!(self.part, Part::Voter | Part::Learner)
    }
}

/// A [`Node`] in the log and in the state, where a leaving one is a voter without an address.
#[derive(Serialize, Deserialize)]
struct StoredNode(String, String, Part);

impl From<StoredNode> for Node {
    fn from(StoredNode(name, address, part): StoredNode) -> Self {
        if address.is_empty() && part != Part::Removed {
            return Self::leaving(name);
        }
        Self { name, address, part }
    }
}

impl From<Node> for StoredNode {
    fn from(Node { name, address, part }: Node) -> Self {
        Self(name, address, if part == Part::Leaving { Part::Voter } else { part })
    }
}

/// A join token, which admits one node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Token {
    pub secret_sha256: [u8; 32],
    /// Seconds since 1970.
    pub expires: u64,
    /// The role that the new node gets.
    pub part: Part,
    pub state: TokenState,
}

/// What became of a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TokenState {
    Unused,
    /// This node used the token, and presented the public key with this SHA-256.
    Used {
        node: NodeId,
        key_sha256: [u8; 32],
    },
    Revoked,
}

/// An entry of the log that changes no database's content.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Change {
    CreateToken {
        id: String,
        secret_sha256: [u8; 32],
        /// Seconds since 1970.
        expires: u64,
        part: Part,
        /// Seconds since 1970, at the proposer.
        now: u64,
    },
    RevokeToken {
        id: String,
    },
    /// Admits a node, and uses up its token.
    Admit {
        token: String,
        key_sha256: [u8; 32],
        /// The number that the proposer picked, which is higher than all that were ever assigned.
        node: NodeId,
        name: String,
        address: String,
        now: u64,
    },
    /// Creates or replaces the record of a node, including its role.
    Register {
        node: NodeId,
        record: Node,
    },
    /// Replaces the certificate authority.
    Certify(Authority),
    /// Changes LiteFS's lease.
    Lease(LeaseChange),
    /// Announces that the next transaction of a database has all of its pages in a new size.
    Resize(Resize),
    /// Changes an application.
    Application(ApplicationChange),
    /// Adds, moves or removes the witness.
    Witness(Option<Registration>),
    /// Rule 150: raises the cluster's version. It is proposed only while every member runs a release that knows it.
    Raise {
        version: ClusterVersion,
        /// It counts only in a cluster of version 4.
        imported: Box<Imported>,
    },
    /// Changes settings on all nodes. It has their values as JSON, by their keys.
    Settings(BTreeMap<String, String>),
    /// Moves the cursors of these webhooks.
    Cursors(Cursors),
    /// Adds to the claims of the backup.
    Claims(Claims),
    /// Rule 154: it is refused unless its revision follows the present one. Only root's request leads to it (Rule 80).
    Approve {
        name: String,
        approval: Approval,
    },
    /// Records the cluster's engine. It is refused if the cluster has another one.
    Engine(EngineKind),
}

impl Change {
    /// Rule 151: the version that the cluster must have before this enters its log. A cluster of version 4 has not imported
    /// its files yet, and that would overwrite what these changes have set.
    #[must_use]
    pub fn needed_version(&self) -> ClusterVersion {
        match self {
            Self::Application(
                ApplicationChange::Operation {
                    step:
                        OperationStep::Request {
                            action: OperationAction::SaveState { .. } | OperationAction::Roll { .. },
                            ..
                        },
                    ..
                }
                | ApplicationChange::Step {
                    step: Step::EveryMachine(_) | Step::Instance(..), ..
                },
            ) => ClusterVersion::V6,
            Self::Settings(_)
            | Self::Cursors(_)
            | Self::Claims(_)
            | Self::Approve { .. }
            | Self::Engine(_)
            | Self::Application(ApplicationChange::Operation { .. }) => ClusterVersion::V5,
            Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::Admit { .. }
            | Self::Register { .. }
            | Self::Certify(_)
            | Self::Lease(_)
            | Self::Resize(_)
            | Self::Application(ApplicationChange::Step { .. } | ApplicationChange::Drain { .. })
            | Self::Witness(_)
            | Self::Raise { .. } => ClusterVersion::V4,
        }
    }
}

/// Lets the page size of a database change with the transaction that is made on `base`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Resize {
    pub database: DatabaseName,
    pub incarnation: Incarnation,
    pub base: Position,
    /// In bytes.
    pub page_size: u32,
}

/// The intended members, the join tokens and the certificate authority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Registry {
    nodes: BTreeMap<NodeId, Node>,
    tokens: BTreeMap<String, Token>,
    authority: Option<Authority>,
}

impl Registry {
    /// The nodes that have joined or were changed, including removed ones.
    #[must_use]
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }

    #[must_use]
    pub fn tokens(&self) -> &BTreeMap<String, Token> {
        &self.tokens
    }

    #[must_use]
    pub fn authority(&self) -> Option<&Authority> {
        self.authority.as_ref()
    }

    /// The role that a node should have, if one was ever recorded.
    #[must_use]
    pub fn part(&self, node: NodeId) -> Option<Part> {
        self.nodes.get(&node).map(|node| node.part)
    }

    /// The nodes that should be learners. That excludes a node that will vote, and only has to catch up first.
    #[must_use]
    pub fn learners(&self) -> BTreeSet<NodeId> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.part == Part::Learner)
            .map(|(id, _)| *id)
            .collect()
    }

    /// A node number that was never assigned. `present` has the nodes that Raft knows.
    #[must_use]
    pub fn next_number(&self, present: &BTreeSet<NodeId>) -> NodeId {
        let highest = self.nodes.keys().chain(present).max().map_or(0, |id| id.0);
        NodeId(highest.saturating_add(1))
    }

    /// Applies a change. Like [`super::State::apply`], this is total and deterministic. A refused change has no effect.
    pub(super) fn change(&mut self, change: &Change) -> Result<(), Refused> {
        match change {
            Change::CreateToken { id, secret_sha256, expires, part, now } => {
                self.tokens.retain(|_, token| token.expires.saturating_add(REMEMBERED) > *now);
                if self.tokens.contains_key(id) {
                    return Err(Refused::TokenExists);
                }
                if self.tokens.len() >= TOKENS_MAX {
                    return Err(Refused::TooManyTokens);
                }
                let token = Token {
                    secret_sha256: *secret_sha256,
                    expires: *expires,
                    part: *part,
                    state: TokenState::Unused,
                };
                self.tokens.insert(id.clone(), token);
                Ok(())
            }
            Change::RevokeToken { id } => {
                let token = self.tokens.get_mut(id).ok_or(Refused::TokenUnknown)?;
                match token.state {
                    TokenState::Used { .. } => Err(Refused::TokenUsed),
                    TokenState::Unused | TokenState::Revoked => {
                        token.state = TokenState::Revoked;
                        Ok(())
                    }
                }
            }
            Change::Admit { token, key_sha256, node, name, address, now } => {
                self.admit(token, *key_sha256, *node, name, address, *now)
            }
            Change::Register { node, record } => {
                if self.is_taken(*node, &record.name) {
                    return Err(Refused::NameTaken);
                }
                if self.part(*node) == Some(Part::Removed) && record.part != Part::Removed {
                    return Err(Refused::NumberTaken);
                }
                self.nodes.insert(*node, record.clone());
                Ok(())
            }
            Change::Certify(authority) => {
                self.authority = Some(authority.clone());
                Ok(())
            }
            // `State::change` handles the others itself.
            _ => Ok(()),
        }
    }

    fn admit(
        &mut self,
        id: &str,
        key_sha256: [u8; 32],
        node: NodeId,
        name: &str,
        address: &str,
        now: u64,
    ) -> Result<(), Refused> {
        let taken = self.is_taken(node, name);
        let token = self.tokens.get_mut(id).ok_or(Refused::TokenUnknown)?;
        match token.state {
            TokenState::Used { .. } => return Err(Refused::TokenUsed),
            TokenState::Revoked => return Err(Refused::TokenRevoked),
            TokenState::Unused if token.expires <= now => return Err(Refused::TokenExpired),
            TokenState::Unused => {}
        }
        if taken {
            return Err(Refused::NameTaken);
        }
        if self.nodes.contains_key(&node) {
            return Err(Refused::NumberTaken);
        }
        token.state = TokenState::Used { node, key_sha256 };
        let name = name.to_owned();
        let address = address.to_owned();
        self.nodes.insert(node, Node { name, address, part: token.part });
        Ok(())
    }

    /// Whether another node has this name. The comparison ignores case, as certificates do.
    fn is_taken(&self, node: NodeId, name: &str) -> bool {
        self.nodes.iter().any(|(id, other)| {
            *id != node && other.part != Part::Removed && other.name.eq_ignore_ascii_case(name)
        })
    }
}

#[cfg(test)]
mod tests;
