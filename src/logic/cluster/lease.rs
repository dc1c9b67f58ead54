//! The replicated lease that names the primary when a cluster uses LiteFS as its engine, instead of the built-in one.
//!
//! LiteFS elects its primary through a lock in Consul. Each node imitates Consul for its LiteFS process, and the Raft
//! log stores what Consul would: the [`Lease`], which every node advances by applying each [`LeaseChange`]. A *session*
//! is Consul's handle for a lock holder. It is recorded only once it holds the lease, under the name that its node gave
//! it. Before that, only its own node needs to know it.
//!
//! One session holds the lease at a time, so that there is one primary. The lease changes hands in two ways:
//!
//! - **It becomes free** (`End`). The Raft leader then asks a quorum how far their databases are, and *chooses* a node
//!   that lacks no commit (`Choose`). Only that node may take the lease (`Acquire`).
//! - **The holder hands it over**, in a planned switchover. LiteFS passes its session to another node, which then sends
//!   `Acquire` with that same session.
//!
//! This module reads no clock. The proposer supplies times, which are only displayed. The leader tracks when a session
//! expires, and proposes its end.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::ChangeRefusal;
use litefs_py_base::NodeId;
use litefs_py_base::history::Cause;

/// The number of past primaries that are remembered.
const HISTORY_MAX: usize = 100;
/// The maximum length in bytes of a cluster id, a session id, or a requester's name.
const TEXT_MAX: usize = 256;

/// A log entry that changes the lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LeaseChange {
    /// Sets LiteFS's id for the cluster. The first id stays, because a second one would split the cluster.
    Identify { cluster_id: String },
    /// Only this node may take the lease while it is free. A handover needs the holder's session instead.
    Choose {
        node: NodeId,
        /// The name of whoever requested this node, if anybody did.
        #[serde(rename = "asked")]
        requested_by: Option<String>,
    },
    /// Takes the lease for the chosen node, or for the node to which the holder gave its session.
    Acquire {
        node: NodeId,
        session: String,
        ttl_ms: u64,
        /// The proposer's time, in milliseconds since 1970.
        now_ms: u64,
    },
    /// Ends the session and frees the lease, after which a node has to be chosen again. It names the holder, because
    /// after a handover another node holds the same session.
    End { node: NodeId, session: String, end: SessionEnd, now_ms: u64 },
}

/// Why a session ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SessionEnd {
    /// The node reports that its LiteFS process has died.
    Died,
    /// The session was not renewed in time.
    Expired,
    /// LiteFS released the lease itself.
    Released,
    /// LiteFS did not answer its own node, which killed it.
    Hung,
}

/// The session that holds the lease, and its node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Holder {
    pub node: NodeId,
    pub session: String,
    /// How long the session lasts without a renewal.
    pub ttl_ms: u64,
    /// The number of the holder's [`PrimaryPeriod`]. It increases each time that a node takes the lease.
    #[serde(rename = "tenure")]
    pub period_number: u64,
}

/// The node that may take the lease.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Chosen {
    pub node: NodeId,
    /// The name of whoever requested this node, if anybody did.
    #[serde(rename = "asked")]
    pub requested_by: Option<String>,
}

/// The time since the last holder's session has ended, during which the lease is free.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Vacancy {
    /// The node that held the lease last.
    pub before: NodeId,
    pub end: SessionEnd,
    pub since_ms: u64,
}

/// An item of the lease's history: the beginning of one node's time as the primary.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PrimaryPeriod {
    pub number: u64,
    pub node: NodeId,
    pub since_ms: u64,
    /// The previous primary, if there was one.
    pub before: Option<NodeId>,
    /// How the previous primary's session ended. It is `None` after a handover, and for the first primary.
    pub end: Option<SessionEnd>,
    /// The name of whoever requested this node, if anybody did.
    #[serde(rename = "asked")]
    pub requested_by: Option<String>,
    /// How long the lease had been free.
    pub vacant_ms: u64,
}

impl PrimaryPeriod {
    /// Returns why this node became the primary, as the history reports it.
    #[must_use]
    pub fn cause(&self) -> Cause {
        match (self.before, self.end) {
            (None, _) => Cause::First,
            (Some(_), None) => Cause::Switchover,
            (Some(_), Some(_)) if self.requested_by.is_some() => Cause::Switchover,
            (Some(_), Some(SessionEnd::Died)) => Cause::Died,
            (Some(_), Some(SessionEnd::Expired | SessionEnd::Hung)) => Cause::Silent,
            (Some(_), Some(SessionEnd::Released)) => Cause::Stopped,
        }
    }
}

/// The replicated state of the lease.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lease {
    cluster_id: Option<String>,
    chosen: Option<Chosen>,
    holder: Option<Holder>,
    vacancy: Option<Vacancy>,
    /// How often a node has taken the lease.
    #[serde(rename = "tenures")]
    primary_count: u64,
    history: VecDeque<PrimaryPeriod>,
}

impl Lease {
    #[must_use]
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster_id.as_deref()
    }

    #[must_use]
    pub fn chosen(&self) -> Option<&Chosen> {
        self.chosen.as_ref()
    }

    #[must_use]
    pub fn holder(&self) -> Option<&Holder> {
        self.holder.as_ref()
    }

    /// Returns the latest primaries, oldest first.
    #[must_use]
    pub fn history(&self) -> &VecDeque<PrimaryPeriod> {
        &self.history
    }

    /// Returns how often a node has taken the lease.
    #[must_use]
    pub fn primary_count(&self) -> u64 {
        self.primary_count
    }

    /// Whether this node may take or keep the lease with this session.
    #[must_use]
    pub fn is_free_for(&self, node: NodeId, session: &str) -> bool {
        // A node knows the holder's session only if it is the holder, or the holder has handed it over.
        match &self.holder {
            Some(holder) => holder.session == session,
            None => self.chosen.as_ref().is_some_and(|chosen| chosen.node == node),
        }
    }

    /// Applies a change, with the same result on every node. A refused change has no effect.
    pub(super) fn change(&mut self, change: &LeaseChange) -> Result<(), ChangeRefusal> {
        match change {
            LeaseChange::Identify { cluster_id } => {
                check_length(cluster_id)?;
                match &self.cluster_id {
                    None => self.cluster_id = Some(cluster_id.clone()),
                    Some(known) if known == cluster_id => {}
                    Some(_) => return Err(ChangeRefusal::OtherCluster),
                }
                Ok(())
            }
            LeaseChange::Choose { node, requested_by: asked } => {
                if let Some(asked) = asked {
                    check_length(asked)?;
                }
                self.chosen = Some(Chosen { node: *node, requested_by: asked.clone() });
                Ok(())
            }
            LeaseChange::Acquire { node, session, ttl_ms, now_ms } => {
                self.acquire(*node, session, *ttl_ms, *now_ms)
            }
            LeaseChange::End { node, session, end, now_ms } => {
                let is_this_session =
                    |holder: &mut Holder| holder.node == *node && holder.session == *session;
                let holder =
                    self.holder.take_if(is_this_session).ok_or(ChangeRefusal::SessionUnknown)?;
                self.chosen = None;
                self.vacancy = Some(Vacancy { before: holder.node, end: *end, since_ms: *now_ms });
                Ok(())
            }
        }
    }

    /// Gives the lease to this node and session if they may have it, and adds the new primary to the history.
    fn acquire(
        &mut self,
        node: NodeId,
        session: &str,
        ttl_ms: u64,
        now_ms: u64,
    ) -> Result<(), ChangeRefusal> {
        check_length(session)?;
        if !self.is_free_for(node, session) {
            let held = self.holder.is_some();
            return Err(if held { ChangeRefusal::LeaseHeld } else { ChangeRefusal::NotChosen });
        }
        let handed_over_by = self.holder.as_ref().map(|holder| holder.node);
        if handed_over_by == Some(node) {
            // The holder's LiteFS has asked for its own lease again, which changes nothing.
            return Ok(());
        }

        // The previous primary has either handed the lease over, or left a vacancy.
        self.primary_count = self.primary_count.saturating_add(1);
        let vacancy = self.vacancy.take();
        let choice = self.chosen.take().filter(|chosen| chosen.node == node);
        let vacant_ms =
            vacancy.as_ref().map_or(0, |vacancy| now_ms.saturating_sub(vacancy.since_ms));
        self.history.push_back(PrimaryPeriod {
            number: self.primary_count,
            node,
            since_ms: now_ms,
            before: handed_over_by.or(vacancy.as_ref().map(|vacancy| vacancy.before)),
            end: vacancy.map(|vacancy| vacancy.end),
            requested_by: choice.and_then(|chosen| chosen.requested_by),
            vacant_ms,
        });
        while self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
        let session = session.to_owned();
        self.holder = Some(Holder { node, session, ttl_ms, period_number: self.primary_count });
        self.chosen = Some(Chosen { node, requested_by: None });
        Ok(())
    }

    /// Whether [`Self::change`] could have produced this value. Used to validate what was read from disk.
    pub(super) fn is_consistent(&self) -> bool {
        let numbers = self.history.iter().map(|period| period.number);
        self.history.len() <= HISTORY_MAX
            && numbers.is_sorted()
            && self.history.back().map_or(0, |last| last.number) == self.primary_count
            && self.holder.as_ref().is_none_or(|holder| holder.period_number == self.primary_count)
            && (self.holder.is_none() || self.vacancy.is_none())
    }
}

/// Limits the length of text that a node can put into the state.
fn check_length(text: &str) -> Result<(), ChangeRefusal> {
    if text.len() <= TEXT_MAX { Ok(()) } else { Err(ChangeRefusal::TooLong) }
}

#[cfg(test)]
mod tests;
