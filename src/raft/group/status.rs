//! The state of the Raft group as this node sees it, for the other crates, operators and health checks.
//!
//! It all comes from openraft's metrics, and is converted into types of our own. [`status`] takes a snapshot of them.
//! [`start`] runs two tasks that publish each change of the [`Leadership`] and of the members, and [`watch_end`] notices if
//! openraft stops by itself. The *witness*, which is the third voter of a two-node cluster and has no data, is left out of a
//! status.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::Member;
use litefs_py_base::{EntryId, NodeId};

/// A node that lacks at most this many entries counts as caught up, because commits can afford to wait for it.
const LAG_MAX_ENTRIES: u64 = 256;

/// The role of a node in the Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    /// The node replicates the log, but does not vote.
    Learner,
    Stopped,
}

/// The leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Leadership {
    pub term: u64,
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    // RENAME me_leading -> is_leader
    pub me_leading: bool,
    /// Whether this node leads and has applied an entry of its own term. Only then does it know everything that was committed
    /// before. A write lock that it granted earlier could have two holders.
    pub first_entry_applied: bool,
}

/// How far the log of another node agrees with the leader's, as far as is known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerProgress {
    pub matched: Option<EntryId>,
    /// The number of entries that it lacks.
    pub lag: u64,
}

/// The state of this node and its group at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    pub id: NodeId,
    pub role: Role,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// The index of the last entry in this node's log.
    pub last_log: Option<u64>,
    pub committed: Option<EntryId>,
    pub applied: Option<EntryId>,
    /// The last entry that was dropped from the log.
    pub purged: Option<EntryId>,
    /// The size of the log's entries, in bytes.
    pub log_bytes: u64,
    /// The time since a quorum last answered this leader, or `None` if this node does not lead or no quorum has answered yet.
    pub quorum_age: Option<Duration>,
    /// The progress of the other nodes, which only the leader knows.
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
