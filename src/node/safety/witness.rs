//! What a witness means for the cluster's safety, and for the stop of a node.
//!
//! A *witness* is the third voter of a cluster of two nodes, and stores no data. When one node fails, the other
//! *borrows* the witness's vote, and is then its *holder*. It *works alone*, so new data has one copy, until its
//! partner is back and has caught up. Then it returns the vote. Only one node can hold the vote at a time.
//!
//! Each node's [`Condition`] is its last report on itself, and includes what it knows of the witness.

use super::condition::{ClusterHealth, Condition};
use litefs_py_base::engine::SafetyLevel::{Failing, Unknown};
use litefs_py_base::engine::{MemberRole, ProblemKind, SafetyProblem, Status, WitnessStatus};

/// A cluster has one witness, so its problems need no subject to tell them apart.
const NO_SUBJECT: &str = "";

/// Whether the cluster has a witness that counts as a voter.
pub fn has_voting_witness(status: &Status) -> bool {
    status.witness.as_ref().is_some_and(|witness| witness.votes)
}

/// The voters that have reported, each with its condition.
fn voters<'a>(
    status: &'a Status,
    conditions: &'a ClusterHealth,
) -> impl Iterator<Item = (&'a str, &'a Condition)> {
    let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
    voters.filter_map(|member| Some((member.name.as_str(), conditions.get(&member.name).ok()?)))
}

/// What each voter knows of the witness. This node's own view is the freshest, and comes first.
fn views<'a>(
    status: &'a Status,
    conditions: &'a ClusterHealth,
) -> impl Iterator<Item = (&'a str, Option<&'a WitnessStatus>)> {
    let others = voters(status, conditions).filter(|(name, _)| *name != status.name);
    let others = others.map(|(name, condition)| (name, condition.witness.as_ref()));
    std::iter::once((status.name.as_str(), status.witness.as_ref())).chain(others)
}

/// The node that holds the witness's vote, according to any voter.
fn holder<'a>(status: &'a Status, conditions: &'a ClusterHealth) -> Option<&'a str> {
    views(status, conditions).find_map(|(_, witness)| witness?.holder.as_deref())
}

/// The node that works alone. That is the holder, unless its own report says that it commits with its partner again.
fn lone_node<'a>(status: &'a Status, conditions: &'a ClusterHealth) -> Option<&'a str> {
    let holder = holder(status, conditions)?;
    let own_view = views(status, conditions).find(|(name, _)| *name == holder);
    own_view.and_then(|(_, witness)| witness).is_none_or(|view| view.works_alone).then_some(holder)
}

/// Sets `has_one_copy` in the status. Data has one copy until the partner has the log and the content of all large
/// files.
pub fn set_has_one_copy(status: &mut Status, conditions: &ClusterHealth) {
    let lacks_blocks =
        voters(status, conditions).any(|(_, condition)| condition.blocks.missing_bytes > 0);
    let has_one_copy =
        has_voting_witness(status) && (lone_node(status, conditions).is_some() || lacks_blocks);
    if let Some(witness) = &mut status.witness {
        witness.has_one_copy = has_one_copy;
    }
}

/// Reports a vote that is borrowed, and each voter that could not borrow it. [`set_has_one_copy`] must have run before.
pub fn assess(status: &Status, conditions: &ClusterHealth) -> Vec<SafetyProblem> {
    if !has_voting_witness(status) {
        return Vec::new();
    }
    let mut problems = Vec::from_iter(problem_of_the_vote(status, conditions));
    // Each voter has to be able to borrow the vote, in case its partner fails.
    for (name, witness) in views(status, conditions) {
        problems.extend(match witness.filter(|witness| witness.votes) {
            Some(witness) => describe_problem(name, witness).map(unusable),
            None => Some(
                unusable(format!("{name} has not reported that the witness votes"))
                    .with_level(Unknown),
            ),
        });
    }
    let warning = views(status, conditions).find_map(|(_, witness)| witness?.warning.clone());
    problems.extend(warning.map(unusable));
    problems
}

fn in_use(text: String) -> SafetyProblem {
    SafetyProblem::new(ProblemKind::WitnessInUse, NO_SUBJECT, text)
}

fn unusable(text: String) -> SafetyProblem {
    SafetyProblem::new(ProblemKind::WitnessUnusable, NO_SUBJECT, text)
}

/// Returns the most urgent problem of the vote itself, as opposed to those of single voters.
fn problem_of_the_vote(status: &Status, conditions: &ClusterHealth) -> Option<SafetyProblem> {
    let has_quorum = status.leader.is_some() && status.quorum.ok;
    match (lone_node(status, conditions), holder(status, conditions)) {
        // The node that works alone is gone, and this one cannot continue without it.
        (Some(holder), _) if !has_quorum && holder != status.name => Some(
            in_use(format!(
                "{holder} holds the witness's vote, and may have the only copy of newer data"
            ))
            .with_level(Failing)
            .with_next_step("bring it back, or accept the loss with litefs-py recover"),
        ),
        (Some(holder), _) => Some(in_use(format!(
            "{holder} works alone with the witness's vote, so new data has one copy"
        ))),
        (None, Some(holder)) => Some(in_use(format!(
            "{holder} has not returned the witness's vote yet, so its loss would stop all writes"
        ))),
        // Nobody holds the vote, and both the partner and the witness are gone.
        (None, None)
            if !has_quorum && status.witness.as_ref().is_some_and(|view| !view.reachable) =>
        {
            Some(
                unusable("the witness cannot be replaced without a quorum".to_owned())
                    .with_level(Failing)
                    .with_next_step(
                        "bring it or the other node back, or continue alone with litefs-py recover",
                    ),
            )
        }
        (None, None) if status.witness.as_ref().is_some_and(|view| view.has_one_copy) => {
            Some(in_use("some large files have one copy".to_owned()))
        }
        (None, None) => None,
    }
}

/// Says why the node `name` could not borrow the vote, if it has reported a reason.
fn describe_problem(name: &str, witness: &WitnessStatus) -> Option<String> {
    let why = witness.problem.as_ref()?;
    Some(if witness.works_alone {
        format!(
            "a restart of {name} would stop all writes, because it cannot borrow a vote again: {why}"
        )
    } else {
        format!("{name} cannot borrow a vote: {why}")
    })
}

/// Says why the node `name` could not go on without its partner, or returns `None` if it could.
pub fn why_cannot_work_alone(name: &str, condition: &Condition) -> Option<String> {
    let Some(witness) = condition.witness.as_ref().filter(|witness| witness.votes) else {
        return Some(format!("{name} has not reported that the witness votes"));
    };
    if witness.works_alone {
        return None;
    }
    if let Some(holder) = witness.holder.as_ref().filter(|holder| *holder != name) {
        return Some(format!("{holder} holds the witness's vote until {name} has caught up"));
    }
    describe_problem(name, witness)
}
