//! The one place that says which nodes are a quorum.

use std::collections::BTreeSet;

use crate::NodeId;

/// The voters of a decision. There are two sets of them while the voters change, and a quorum is a majority of each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumSet(Vec<BTreeSet<NodeId>>);

impl QuorumSet {
    /// Makes the quorum of a single set of voters.
    pub fn from_voters(voters: impl IntoIterator<Item = NodeId>) -> Self {
        Self::joint([voters])
    }

    /// Makes the quorum of Raft's joint consensus, which needs a majority of each set.
    pub fn joint(sets: impl IntoIterator<Item = impl IntoIterator<Item = NodeId>>) -> Self {
        Self(sets.into_iter().map(|set| set.into_iter().collect()).collect())
    }

    /// Demands a majority of these voters too.
    pub fn join(&mut self, voters: BTreeSet<NodeId>) {
        self.0.push(voters);
    }

    /// The voters of all sets.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.0.iter().flatten().copied().collect()
    }

    /// Whether the nodes for which `counts` is true are a quorum. A node that is no voter adds nothing to it.
    pub fn is_met(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let count = |set: &BTreeSet<NodeId>| set.iter().filter(|node| counts(**node)).count();
        self.0.iter().all(|set| count(set) >= Self::size(set.len()))
    }

    /// The size of a quorum of this many voters, for callers that need a number.
    #[must_use]
    pub const fn size(voters: usize) -> usize {
        voters / 2 + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_met(sets: &[&[u64]], counting: &[u64]) -> bool {
        let quorum = QuorumSet::joint(sets.iter().map(|set| set.iter().copied().map(NodeId)));
        quorum.is_met(|node| counting.contains(&node.0))
    }

    #[test]
    fn a_quorum_is_more_than_half_of_the_voters() {
        assert!(is_met(&[&[1]], &[1]));
        assert!(!is_met(&[&[1, 2]], &[1]));
        assert!(is_met(&[&[1, 2, 3]], &[2, 3]));
        assert!(!is_met(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!is_met(&[&[]], &[1]));
    }

    #[test]
    fn a_learner_does_not_count() {
        assert!(!is_met(&[&[1, 2, 3]], &[1, 4, 5]));
    }

    #[test]
    fn a_change_of_the_voters_needs_a_majority_of_both_sets() {
        let sets: &[&[u64]] = &[&[1, 2, 3], &[3, 4, 5]];
        assert!(!is_met(sets, &[1, 2, 4]));
        assert!(!is_met(sets, &[1, 4, 5]));
        assert!(is_met(sets, &[1, 3, 4]));
    }
}
