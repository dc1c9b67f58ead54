//! Chooses the node that becomes LiteFS's next primary. The Raft leader calls [`choose`] while nobody holds the
//! primary's lease. This module does no I/O.
//!
//! LiteFS replicates asynchronously, so the wrong choice loses transactions. Each node reports the *position* (last
//! transaction id and checksum) of each of its databases. A quorum of the voters must have reported, and no node that
//! answered may be ahead of the chosen one in any database. LiteFS replicates each database separately, so
//! it can happen that no node is ahead in all of them. Then the node with the most transactions is chosen, but only
//! after the others had time to come back. A node that has other transactions keeps a copy of them for the operator.
//!
//! The number of transactions alone does not decide. A primary on the minority side of a network partition keeps
//! committing, and may come back with more transactions than the new primary. So each node also reports its *tenure*,
//! the serial number of the last primary that it has followed or been. As with Raft's terms, a later tenure wins.

use std::collections::{BTreeMap, BTreeSet};

use crate::positions::{LitefsStatus, holds_all_of, total};
use litefs_py_base::{NodeId, QuorumSet};

/// The inputs of one election.
pub struct Election<'a> {
    pub voters: &'a BTreeSet<NodeId>,
    /// The status of each node that answered, including learners.
    pub answers: &'a BTreeMap<NodeId, LitefsStatus>,
    /// The cluster's id in LiteFS, once it has one.
    pub cluster_id: Option<&'a str>,
    /// Whether the missing nodes had enough time to come back, so that a node may be chosen that lacks transactions.
    pub waited: bool,
}

/// The result of an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    Node(NodeId),
    /// Too few voters answered.
    NoMajority,
    /// No node can be chosen; or none has all transactions, and it is too early to continue without them.
    Nobody,
}

/// Chooses the next primary. `preferred` wins among the nodes that have all transactions.
pub fn choose(election: &Election<'_>, preferred: Option<NodeId>) -> Choice {
    let Election { voters, answers, waited, .. } = *election;
    if !QuorumSet::from_voters(voters.iter().copied()).is_met(|id| answers.contains_key(&id)) {
        return Choice::NoMajority;
    }
    // `declines` is the setting `litefs.candidate: false`.
    let eligible = answers.iter().filter(|(id, status)| {
        voters.contains(id)
            && status.running
            && !status.declines
            && has_cluster_id(election, status)
    });
    let caught_up: Vec<NodeId> = eligible
        .clone()
        .filter(|(_, status)| answers.values().all(|other| is_caught_up_with(status, other)))
        .map(|(id, _)| *id)
        .collect();
    if let Some(id) = preferred
        && caught_up.contains(&id)
    {
        return Choice::Node(id);
    }
    if let Some(id) = caught_up.first() {
        return Choice::Node(*id);
    }
    if !waited {
        return Choice::Nobody;
    }
    // A node without a tenure has never followed a primary, and `None` sorts first.
    let best = eligible.max_by_key(|(_, status)| (status.tenure, total(&status.positions)));
    best.map_or(Choice::Nobody, |(id, _)| Choice::Node(*id))
}

/// Whether `one` has a later tenure than `other`, or the same tenure and all its transactions.
fn is_caught_up_with(one: &LitefsStatus, other: &LitefsStatus) -> bool {
    match one.tenure.cmp(&other.tenure) {
        std::cmp::Ordering::Greater => true,
        std::cmp::Ordering::Less => false,
        std::cmp::Ordering::Equal => holds_all_of(&one.positions, &other.positions),
    }
}

/// Whether the node has the cluster's id, if there is one. LiteFS does not become primary with another id or none.
fn has_cluster_id(election: &Election<'_>, status: &LitefsStatus) -> bool {
    election.cluster_id.is_none_or(|id| id == status.cluster_id)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use litefs_py_base::{Checksum, Position, Txid};

    const AFTER_WAITING: bool = true;
    const AT_ONCE: bool = false;

    fn seen(positions: &[(&str, u64)]) -> LitefsStatus {
        let at = |txid| Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG) };
        LitefsStatus {
            running: true,
            cluster_id: "c".into(),
            positions: positions.iter().map(|(name, txid)| ((*name).into(), at(*txid))).collect(),
            ..LitefsStatus::default()
        }
    }

    fn ask(answers: &[(u64, LitefsStatus)], waited: bool, preferred: Option<u64>) -> Choice {
        let voters = (1..=3).map(NodeId).collect();
        let answers = answers.iter().map(|(id, seen)| (NodeId(*id), seen.clone())).collect();
        let asked = Election { voters: &voters, answers: &answers, cluster_id: Some("c"), waited };
        choose(&asked, preferred.map(NodeId))
    }

    /// No transaction that a quorum has reported is lost without waiting for the other nodes (caught-up).
    #[test]
    fn the_most_advanced_voter_of_a_quorum_is_chosen() {
        let behind = seen(&[("a", 4)]);
        let ahead = seen(&[("a", 5), ("b", 1)]);
        assert_eq!(ask(&[(2, ahead.clone())], AFTER_WAITING, None), Choice::NoMajority);
        let two = [(1, behind.clone()), (2, ahead.clone())];
        assert_eq!(ask(&two, AT_ONCE, None), Choice::Node(NodeId(2)));
        assert_eq!(
            ask(&two, AT_ONCE, Some(1)),
            Choice::Node(NodeId(2)),
            "even if another node is preferred"
        );
        let same = [(1, ahead.clone()), (3, ahead.clone())];
        assert_eq!(ask(&same, AT_ONCE, Some(3)), Choice::Node(NodeId(3)));
        // A learner is never chosen, but its positions count.
        let learner = [(1, behind.clone()), (2, behind.clone()), (9, ahead.clone())];
        assert_eq!(ask(&learner, AT_ONCE, None), Choice::Nobody);
        assert!(matches!(ask(&learner, AFTER_WAITING, None), Choice::Node(NodeId(1 | 2))));
    }

    #[test]
    fn a_stopped_declining_foreign_or_empty_node_is_not_chosen() {
        let mut stopped = seen(&[("a", 5)]);
        stopped.running = false;
        let behind = seen(&[("a", 4)]);
        let asked = [(1, stopped.clone()), (2, behind.clone())];
        assert_eq!(ask(&asked, AT_ONCE, None), Choice::Nobody, "it may come back");
        assert_eq!(ask(&asked, AFTER_WAITING, None), Choice::Node(NodeId(2)));
        let declining = LitefsStatus { declines: true, ..behind.clone() };
        assert_eq!(ask(&[(1, declining), (2, behind)], AT_ONCE, Some(1)), Choice::Node(NodeId(2)));
        let mut foreign = seen(&[("a", 9)]);
        foreign.cluster_id = "other".into();
        let mut empty = seen(&[]);
        empty.cluster_id = String::new();
        assert_eq!(ask(&[(1, foreign), (2, empty)], AFTER_WAITING, None), Choice::Nobody);
    }

    /// caught-up: a partitioned primary wrote more than the new primary. The new primary's history
    /// counts.
    #[test]
    fn a_later_tenure_wins_over_more_transactions() {
        let of = |tenure, txid| LitefsStatus { tenure: Some(tenure), ..seen(&[("a", txid)]) };
        let cut_off = of(1, 9);
        let new_primary = of(2, 5);
        let behind = of(2, 4);
        let two = [(1, cut_off.clone()), (2, new_primary.clone())];
        assert_eq!(ask(&two, AT_ONCE, Some(1)), Choice::Node(NodeId(2)));
        let other = [(1, cut_off.clone()), (3, behind.clone())];
        assert_eq!(ask(&other, AT_ONCE, Some(1)), Choice::Node(NodeId(3)));
        let mut stopped = new_primary;
        stopped.running = false;
        let all = [(1, cut_off), (2, stopped), (3, behind)];
        assert_eq!(ask(&all, AT_ONCE, None), Choice::Nobody, "it may come back");
        assert_eq!(ask(&all, AFTER_WAITING, None), Choice::Node(NodeId(3)));
    }

    #[test]
    fn the_election_waits_if_no_node_has_all_transactions() {
        let split = [(1, seen(&[("a", 5), ("b", 1)])), (2, seen(&[("a", 3), ("b", 2)]))];
        assert_eq!(ask(&split, AT_ONCE, None), Choice::Nobody);
        assert_eq!(ask(&split, AFTER_WAITING, None), Choice::Node(NodeId(1)));
    }

    proptest! {
        /// caught-up: before the wait is over, no node that answered is ahead of the chosen one.
        #[test]
        fn no_node_is_ahead_of_the_chosen_one(
            txids in prop::collection::vec(prop::option::of((0..4_u64, 0..4_u64, any::<bool>())), 3),
            preferred in prop::option::of(1..4_u64),
        ) {
            let answers: Vec<(u64, LitefsStatus)> = (1..)
                .zip(txids)
                .filter_map(|(id, told)| {
                    let (a, b, running) = told?;
                    Some((id, LitefsStatus { running, ..seen(&[("a", a), ("b", b)]) }))
                })
                .collect();
            match ask(&answers, AT_ONCE, preferred) {
                Choice::Node(NodeId(chosen)) => {
                    let ours = &answers.iter().find(|(id, _)| *id == chosen).unwrap().1;
                    prop_assert!(ours.running && answers.len() >= 2);
                    let ahead = answers.iter().any(|(_, s)| !holds_all_of(&ours.positions, &s.positions));
                    prop_assert!(!ahead);
                }
                Choice::NoMajority => prop_assert!(answers.len() < 2),
                Choice::Nobody => prop_assert!(answers.len() >= 2),
            }
        }
    }
}
