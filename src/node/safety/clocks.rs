//! Rule 114: whether the backup would have a time after the loss of a voter. It needs a quorum of clocks that agree, so
//! that one wrong clock cannot expire its history (Rule 27), and the clock of a witness counts.

use super::condition::Conditions;
use super::witness;
use litefs_py_backup::agreed_offset_ms;
use litefs_py_base::QuorumSet;
use litefs_py_base::engine::{MemberRole, ProblemKind, SafetyProblem, Status};

/// Reports that the backup would stop without the member `without`, because the remaining voters' clocks disagree. Returns
/// `None` if too few clocks are known, because then the quorum itself is in doubt.
pub fn clock_problem(status: &Status, conditions: &Conditions, without: &str) -> Option<SafetyProblem> {
    let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
    let mut clocks: Vec<_> = voters
        .map(|voter| (voter.name.as_str(), conditions.0.get(&voter.name).and_then(|it| it.clock)))
        .collect();
    if witness::votes(status) {
        let own = conditions.0.get(&status.name).into_iter();
        let clock = own.chain(conditions.0.values()).find_map(|one| one.witness_clock);
        clocks.push(("the witness", clock));
    }
    let voter_count = clocks.len();
    let left = clocks.into_iter().filter(|(name, _)| *name != without);
    let mut left: Vec<_> = left.filter_map(|(name, it)| Some((it?.ahead_ms(), name))).collect();
    left.sort_unstable();
    let ((first_ms, first), others) = left.split_first()?;
    let others_ms: Vec<_> = others.iter().map(|(ms, _)| ms.saturating_sub(*first_ms)).collect();
    let is_quorum = left.len() >= QuorumSet::size(voter_count);
    if !is_quorum || agreed_offset_ms(&others_ms, voter_count).is_some() {
        return None;
    }
    let (_, last) = others.last()?;
    let text = format!(
        "the clock of {first} is {} s behind that of {last}, so the backup would stop without {without}",
        others_ms.last()?.saturating_add(500) / 1000
    );
    Some(SafetyProblem::new(ProblemKind::ClocksDiffer, "", text))
}
