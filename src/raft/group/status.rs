//! The state of the group as this node sees it, for the other crates, operators and health checks.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::Member;
use litefs_py_base::{EntryId, NodeId};

/// Commits may wait for a node that lacks at most this many entries.
const LAG_MAX_ENTRIES: u64 = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    /// Replicates the log, but does not vote.
    Learner,
    Stopped,
}

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<NodeId>,
    pub me_leading: bool,
    /// This node leads and has applied an entry of its own term. Only then does it know everything that was committed
    /// before. A write lock that it granted earlier could have two holders (Rule 14).
    pub first_entry_applied: bool,
}

/// How far the log of another node agrees with the leader's, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    pub matched: Option<EntryId>,
    /// The number of entries that it lacks.
    pub lag: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub id: NodeId,
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    pub last_log: Option<u64>,
    pub committed: Option<EntryId>,
    pub applied: Option<EntryId>,
    /// The log no longer has this entry and those before.
    pub purged: Option<EntryId>,
    /// Bytes of the log's entries.
    pub log_bytes: u64,
    /// The time since a quorum last answered this leader; `None`: it does not lead, or none ever
    /// answered.
    pub quorum_age: Option<Duration>,
    /// On the leader: the other nodes.
    pub peers: BTreeMap<NodeId, PeerProgress>,
    pub members: BTreeMap<NodeId, Member>,
    pub voters: Vec<NodeId>,
}

impl RaftStatus {
    /// Whether the log of another node lacks at most [`LAG_MAX_ENTRIES`] of this leader. A node that
    /// needs a snapshot first has not caught up, however few entries it lacks: a snapshot may have
    /// gigabytes, and if the node voted, commits would have to wait for it.
    pub fn has_caught_up(&self, id: NodeId) -> bool {
        let Some(peer) = self.peers.get(&id) else { return false };
        let purged = self.purged.map_or(0, |entry| entry.index);
        peer.lag <= LAG_MAX_ENTRIES && peer.matched.is_some_and(|at| at.index >= purged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_needs_a_snapshot_has_not_caught_up() {
        let entry = |index| Some(EntryId { term: 1, index });
        let status = |matched, purged| RaftStatus {
            id: NodeId(1),
            role: Role::Leader,
            term: 1,
            leader: Some(NodeId(1)),
            last_log: Some(60),
            committed: entry(60),
            applied: entry(60),
            purged,
            log_bytes: 0,
            quorum_age: None,
            peers: [(NodeId(2), PeerProgress { matched, lag: LAG_MAX_ENTRIES })].into(),
            members: BTreeMap::new(),
            voters: Vec::new(),
        };
        let mut peer = status(entry(50), entry(40));
        assert!(peer.has_caught_up(NodeId(2)));
        peer.peers.values_mut().for_each(|progress| progress.lag += 1);
        assert!(!peer.has_caught_up(NodeId(2)));
        assert!(!status(entry(50), entry(51)).has_caught_up(NodeId(2)));
        assert!(!status(None, None).has_caught_up(NodeId(2)));
        assert!(!status(entry(60), None).has_caught_up(NodeId(3)));
    }
}
