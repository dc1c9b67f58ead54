//! What the cluster knows about its members beyond Raft's membership: the node numbers that were assigned, the tokens
//! with which new nodes join, and the certificate authority. The [`Registry`] is part of the replicated state, and
//! every node applies the log's [`Change`]s to it.
//!
//! Raft's membership says who replicates and who votes. The registry says who *should*. The leader changes the
//! membership step by step until it matches the registry.
//!
//! As in k3s and Consul, a token works once and expires, and only the SHA-256 of its secret is stored. This module
//! reads no clock, so the proposer supplies the time.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Authority, Change, ChangeRefusal};
use litefs_py_base::NodeId;

/// How many seconds a token is remembered after it expires, so that a late node can be told why it is refused.
const TOKEN_RETENTION_SECS: u64 = 7 * 24 * 3600;
/// The maximum number of tokens, including used and expired ones.
const TOKENS_MAX: usize = 1000;

/// The role that a node should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IntendedRole {
    /// The node votes, and may write.
    Voter,
    /// The node only replicates, and its mount is read-only.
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
    /// The `host:port` at which other nodes reach it. It is empty for a node that is leaving.
    pub address: String,
    /// The role that the node should have.
    pub role: IntendedRole,
}

impl Node {
    #[must_use]
    pub fn leaving(name: String) -> Self {
        Self { name, address: String::new(), role: IntendedRole::Leaving }
    }

    /// Whether the node is neither leaving nor removed.
    #[must_use]
    pub fn stays(&self) -> bool {
        matches!(self.role, IntendedRole::Voter | IntendedRole::Learner)
    }
}

/// The stored form of a [`Node`], in the log and in the state: its name, address and role. `Leaving` is never stored. A
/// leaving node is stored as a voter with an empty address.
#[derive(Serialize, Deserialize)]
struct StoredNode(String, String, IntendedRole);

impl From<StoredNode> for Node {
    fn from(StoredNode(name, address, role): StoredNode) -> Self {
        if address.is_empty() && role != IntendedRole::Removed {
            return Self::leaving(name);
        }
        Self { name, address, role }
    }
}

impl From<Node> for StoredNode {
    fn from(Node { name, address, role: part }: Node) -> Self {
        Self(name, address, if part == IntendedRole::Leaving { IntendedRole::Voter } else { part })
    }
}

/// A join token, which admits one node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Token {
    pub secret_sha256: [u8; 32],
    /// When the token expires, in seconds since 1970.
    pub expires: u64,
    /// The role that the new node gets.
    #[serde(rename = "part")]
    pub role: IntendedRole,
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

/// The intended members, the join tokens and the certificate authority.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Registry {
    nodes: BTreeMap<NodeId, Node>,
    tokens: BTreeMap<String, Token>,
    authority: Option<Authority>,
}

impl Registry {
    /// Returns the nodes that have joined or were changed, including removed ones.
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

    /// Returns the role that a node should have, if one was ever recorded.
    #[must_use]
    pub fn intended_role(&self, node: NodeId) -> Option<IntendedRole> {
        self.nodes.get(&node).map(|node| node.role)
    }

    /// Returns the nodes that should be learners. That excludes a node that will vote, and only has to catch up first.
    #[must_use]
    pub fn learners(&self) -> BTreeSet<NodeId> {
        self.nodes
            .iter()
            .filter(|(_, node)| node.role == IntendedRole::Learner)
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns a node number that was never assigned. `present` has the nodes that Raft knows.
    #[must_use]
    pub fn next_number(&self, present: &BTreeSet<NodeId>) -> NodeId {
        let highest = self.nodes.keys().chain(present).max().map_or(0, |id| id.0);
        NodeId(highest.saturating_add(1))
    }

    /// Applies a change, with the same result on every node. A refused change has no effect, except that `CreateToken`
    /// always drops the tokens that expired long ago.
    pub(super) fn change(&mut self, change: &Change) -> Result<(), ChangeRefusal> {
        match change {
            Change::CreateToken { id, secret_sha256, expires, role: part, now } => {
                self.tokens
                    .retain(|_, token| token.expires.saturating_add(TOKEN_RETENTION_SECS) > *now);
                if self.tokens.contains_key(id) {
                    return Err(ChangeRefusal::TokenExists);
                }
                if self.tokens.len() >= TOKENS_MAX {
                    return Err(ChangeRefusal::TooManyTokens);
                }
                let token = Token {
                    secret_sha256: *secret_sha256,
                    expires: *expires,
                    role: *part,
                    state: TokenState::Unused,
                };
                self.tokens.insert(id.clone(), token);
                Ok(())
            }
            Change::RevokeToken { id } => {
                let token = self.tokens.get_mut(id).ok_or(ChangeRefusal::TokenUnknown)?;
                match token.state {
                    TokenState::Used { .. } => Err(ChangeRefusal::TokenUsed),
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
                if self.is_name_taken(*node, &record.name) {
                    return Err(ChangeRefusal::NameTaken);
                }
                // A removed node cannot come back under its old number.
                if self.intended_role(*node) == Some(IntendedRole::Removed)
                    && record.role != IntendedRole::Removed
                {
                    return Err(ChangeRefusal::NumberTaken);
                }
                self.nodes.insert(*node, record.clone());
                Ok(())
            }
            Change::ReplaceAuthority(authority) => {
                self.authority = Some(authority.clone());
                Ok(())
            }
            // `State::apply_change` handles the others itself.
            _ => Ok(()),
        }
    }

    /// Registers a new node, and uses up the token `id`.
    fn admit(
        &mut self,
        id: &str,
        key_sha256: [u8; 32],
        node: NodeId,
        name: &str,
        address: &str,
        now: u64,
    ) -> Result<(), ChangeRefusal> {
        let is_name_taken = self.is_name_taken(node, name);
        let token = self.tokens.get_mut(id).ok_or(ChangeRefusal::TokenUnknown)?;
        match token.state {
            TokenState::Used { .. } => return Err(ChangeRefusal::TokenUsed),
            TokenState::Revoked => return Err(ChangeRefusal::TokenRevoked),
            TokenState::Unused if token.expires <= now => return Err(ChangeRefusal::TokenExpired),
            TokenState::Unused => {}
        }
        if is_name_taken {
            return Err(ChangeRefusal::NameTaken);
        }
        if self.nodes.contains_key(&node) {
            return Err(ChangeRefusal::NumberTaken);
        }
        token.state = TokenState::Used { node, key_sha256 };
        let name = name.to_owned();
        let address = address.to_owned();
        self.nodes.insert(node, Node { name, address, role: token.role });
        Ok(())
    }

    /// Whether another node has this name. The comparison ignores case, as certificates do.
    fn is_name_taken(&self, node: NodeId, name: &str) -> bool {
        self.nodes.iter().any(|(id, other)| {
            *id != node
                && other.role != IntendedRole::Removed
                && other.name.eq_ignore_ascii_case(name)
        })
    }
}

#[cfg(test)]
mod tests;
