//! Computes the steps from Raft's present membership to the wanted one, without any I/O. The leader carries them out.
//!
//! The wanted members come from the *registry* in the replicated state, in which each [`Node`] has a role, its
//! [`IntendedRole`]. A member that the registry does not list stays as it is. A new member always begins as a learner.
//!
//! Only a change of the voters can have to wait, so all other steps come first. Raft changes the voters by way of a joint
//! configuration (Raft paper, section 6), so several of them may change at once.

use std::collections::{BTreeMap, BTreeSet};

use litefs_py_base::NodeId;
use litefs_py_base::members::MemberChange;
use litefs_py_logic::cluster::{IntendedRole, Node};
use litefs_py_raft::{Member, Membership};

/// A set of voting nodes.
pub type Voters = BTreeSet<NodeId>;

/// What the leader does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    AddLearner(NodeId, Member),
    /// Only these members vote. If `keep` is set, a member that loses its vote stays as a learner, and otherwise it is
    /// removed.
    Voters {
        voters: Voters,
        keep: bool,
    },
    RemoveLearner(NodeId),
    /// The member has another address.
    SetAddress(NodeId, Member),
}

/// Returns the next of the steps that never have to wait, or `None` if only changes of the voters are left.
pub fn next_immediate_step(wanted: &BTreeMap<NodeId, Node>, present: &Membership) -> Option<Step> {
    if present.joint {
        // A former leader did not finish its change, so exactly that change is finished. Only its voters are known to
        // have the large files, which are replicated outside the log. Any others could lose them.
        return Some(Step::Voters { voters: present.next_voters.clone(), keep: true });
    }
    let mut learners = present.members.keys().filter(|id| !present.voters.contains(id));
    let gone = learners.find(|id| wanted.get(id).is_some_and(|node| !node.stays()));
    if let Some(id) = gone {
        return Some(Step::RemoveLearner(*id));
    }
    for (id, node) in wanted {
        if node.stays() && !present.members.contains_key(id) {
            let member = Member { name: node.name.clone(), address: node.address.clone() };
            return Some(Step::AddLearner(*id, member));
        }
    }
    for (id, member) in &present.members {
        let node = wanted.get(id).filter(|node| node.stays());
        if let Some(node) = node.filter(|node| node.address != member.address) {
            let member = Member { address: node.address.clone(), ..member.clone() };
            return Some(Step::SetAddress(*id, member));
        }
    }
    None
}

/// What has yet to happen to a member with this entry in the registry, given whether it `votes` at present.
pub fn change_of(node: &Node, votes: bool) -> Option<MemberChange> {
    match node.role {
        _ if !node.stays() => Some(MemberChange::Removal),
        IntendedRole::Voter if !votes => Some(MemberChange::Promotion),
        IntendedRole::Learner if votes => Some(MemberChange::Demotion),
        _ => None,
    }
}

/// The members that are to stop voting, and then those that are to begin. [`next_immediate_step`] must have no step left.
pub fn members_changing_vote(wanted: &BTreeMap<NodeId, Node>, present: &Membership) -> Vec<NodeId> {
    let change =
        |id: &NodeId| Some((change_of(wanted.get(id)?, present.voters.contains(id))?, *id));
    // `MemberChange` sorts removals and demotions before promotions.
    let changes: BTreeSet<_> = present.members.keys().filter_map(change).collect();
    changes.into_iter().map(|(_, id)| id).collect()
}

/// Returns the sets of voters that may come next, the best first: with one of the `changing` members added or removed,
/// with two, and with all.
///
/// Two changes can be safe together when neither is alone, because a quorum of the new voters needs all large files. Say
/// that A has them, B lacks some, C is dead, and the new D has them. Neither AB nor ABCD has such a quorum, but ABD does.
pub fn candidate_voter_sets(voters: &Voters, changing: &[NodeId]) -> Vec<Voters> {
    let mut changes: Vec<Voters> = changing.iter().map(|id| [*id].into()).collect();
    for (index, one) in changing.iter().enumerate() {
        changes.extend(changing.iter().skip(index + 1).map(|other| Voters::from([*one, *other])));
    }
    if changing.len() > 2 {
        changes.push(changing.iter().copied().collect());
    }
    // `^` toggles the votes of the members in `change`. One voter has to stay, and lead during the change.
    changes.iter().map(|change| voters ^ change).filter(|next| !next.is_disjoint(voters)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(part: IntendedRole) -> Node {
        Node { name: "n".into(), address: "h:1".into(), role: part }
    }

    fn ids(ids: &[u64]) -> BTreeSet<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn present(voters: &[u64], learners: &[u64]) -> Membership {
        let members = voters.iter().chain(learners);
        Membership {
            members: members.map(|id| (NodeId(*id), Member::default())).collect(),
            voters: ids(voters),
            joint: false,
            next_voters: ids(voters),
            witness: None,
            pair: BTreeSet::new(),
            index: None,
        }
    }

    /// Changes the membership as Raft would.
    fn take(step: &Step, membership: &mut Membership) {
        match step {
            Step::AddLearner(id, member) | Step::SetAddress(id, member) => {
                membership.members.insert(*id, member.clone());
            }
            Step::Voters { voters, keep } => {
                let gone: Vec<_> = membership.voters.difference(voters).copied().collect();
                if !keep {
                    membership.members.retain(|id, _| !gone.contains(id));
                }
                membership.voters.clone_from(voters);
                membership.joint = false;
            }
            Step::RemoveLearner(id) => {
                assert!(!membership.voters.contains(id));
                membership.members.remove(id);
            }
        }
    }

    /// The step that the leader takes when nothing has to wait.
    fn best(wanted: &BTreeMap<NodeId, Node>, present: &Membership) -> Option<Step> {
        next_immediate_step(wanted, present).or_else(|| {
            let voters =
                candidate_voter_sets(&present.voters, &members_changing_vote(wanted, present))
                    .into_iter()
                    .next()?;
            Some(Step::Voters { voters, keep: true })
        })
    }

    #[test]
    fn a_new_voter_becomes_a_learner_first_even_while_a_removal_waits() {
        let wanted = BTreeMap::from([
            (NodeId(2), Node::leaving("n".into())),
            (NodeId(4), node(IntendedRole::Voter)),
        ]);
        let mut members = present(&[1, 2, 3], &[]);
        let step = next_immediate_step(&wanted, &members).unwrap();
        assert!(matches!(step, Step::AddLearner(NodeId(4), _)));
        take(&step, &mut members);
        assert_eq!(next_immediate_step(&wanted, &members), None);
        assert_eq!(
            candidate_voter_sets(&members.voters, &members_changing_vote(&wanted, &members)),
            [ids(&[1, 3]), ids(&[1, 2, 3, 4]), ids(&[1, 3, 4])]
        );
    }

    #[test]
    fn a_member_that_moved_is_reached_there() {
        let wanted = BTreeMap::from([(NodeId(2), node(IntendedRole::Voter))]);
        let mut members = present(&[1, 2], &[]);
        let step = best(&wanted, &members).unwrap();
        assert!(matches!(&step, Step::SetAddress(NodeId(2), member) if member.address == "h:1"));
        take(&step, &mut members);
        assert_eq!(best(&wanted, &members), None);
    }

    #[test]
    fn the_last_voter_stays_until_there_is_another() {
        assert!(candidate_voter_sets(&ids(&[1]), &[NodeId(1)]).is_empty());
        assert_eq!(candidate_voter_sets(&ids(&[1]), &[NodeId(1), NodeId(2)]), [ids(&[1, 2])]);
    }

    /// The remaining voters may lack blocks of large files, which the removal would lose.
    #[test]
    fn finishing_a_change_takes_no_waiting_removal_along() {
        let wanted = BTreeMap::from([(NodeId(2), node(IntendedRole::Removed))]);
        let members = Membership { joint: true, ..present(&[1, 2, 3, 4], &[]) };
        let step = Step::Voters { voters: ids(&[1, 2, 3, 4]), keep: true };
        assert_eq!(next_immediate_step(&wanted, &members), Some(step));
    }

    proptest! {
        /// From any configuration, the steps end with the wanted members, and change one voter at a time.
        #[test]
        fn the_steps_reach_the_wanted_members_one_voter_at_a_time(
            parts in prop::collection::btree_map(1..8_u64, 0..4_u8, 0..7),
            voters in prop::collection::btree_set(1..8_u64, 1..5),
            learners in prop::collection::btree_set(1..8_u64, 0..4),
            joint in any::<bool>(),
        ) {
            let part = |number| match number {
                0 => IntendedRole::Voter,
                1 => IntendedRole::Learner,
                _ => IntendedRole::Removed,
            };
            let wanted: BTreeMap<_, _> =
                parts.iter().map(|(id, number)| (NodeId(*id), node(part(*number)))).collect();
            let voters: Vec<u64> = voters.into_iter().collect();
            let learners: Vec<u64> =
                learners.into_iter().filter(|id| !voters.contains(id)).collect();
            let mut members = present(&voters, &learners);
            members.joint = joint;
            for _ in 0..40 {
                let was = members.clone();
                let Some(step) = best(&wanted, &members) else { break };
                take(&step, &mut members);
                if !was.joint {
                    let changed = was.voters.symmetric_difference(&members.voters).count();
                    prop_assert!(changed <= 1);
                }
                prop_assert!(!members.voters.is_empty());
            }
            prop_assert!(best(&wanted, &members).is_none());
            let last = |id: &NodeId| members.voters == BTreeSet::from([*id]);
            for (id, node) in &wanted {
                let there = members.members.contains_key(id);
                let votes = members.voters.contains(id);
                let meant = match node.role {
                    IntendedRole::Voter => (true, true),
                    IntendedRole::Learner => (true, false),
                    IntendedRole::Removed | IntendedRole::Leaving => (false, false),
                };
                prop_assert!(last(id) || (there, votes) == meant);
            }
        }
    }
}
