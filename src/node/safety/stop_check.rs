//! Decides whether the cluster can do without a member, for `litefs-py member can-stop` and for rolling upgrades.
//!
//! All members have just tested themselves, and reported their [`Conditions`]. The voters that remain have to be a
//! quorum, have the *blocks* that hold the content of large files, continue the backup, and run the applications. In a
//! cluster of two nodes and a *witness*, one node is a quorum if it can borrow the witness's vote.
//!
//! # Rules
//!
//! - **Only proven voters count.** A voter counts toward a stop only if it has just written to its disk, has room, and
//!   reaches the other voters that count. The leader may go only if they have just read the backup's targets. Without
//!   it, the survivor's disk is full, and the stop ends all writes.
//! - **The remaining clocks agree.** The backup takes its time from a quorum of clocks that agree, the witness's
//!   included, so that one wrong clock cannot expire its history. While there is a backup, the clocks that would remain
//!   after the loss of any voter have to be such a quorum. Without it, the witness's clock is an hour off, and the
//!   backup stops just when new data has one copy.

use super::condition::{Condition, Conditions};
use super::witness;
use litefs_py_backup::agreed_offset_ms;
use litefs_py_base::QuorumSet;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::{
    MemberRole, ProblemKind, SafetyLevel, SafetyProblem, Status, StopCheck,
};
use litefs_py_base::report::size;

/// Collects all reasons against stopping the member `name`. With `wipe`, it does not come back with its data.
pub fn check_stop(status: &Status, conditions: &Conditions, name: &str, wipe: bool) -> StopCheck {
    let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
    let voters: Vec<_> = voters.map(|member| member.name.as_str()).collect();
    let needs_witness = witness::votes(status) && voters.contains(&name);
    let quorum = if needs_witness { 1 } else { QuorumSet::size(voters.len()) };
    let mut ready: Vec<(&str, &Condition)> = Vec::new();
    let mut not_ready = Vec::new();
    for other in voters.iter().copied().filter(|voter| *voter != name) {
        // Voters that reach this node may still not reach each other.
        let cut = ready.iter().find_map(|(counted, _)| conditions.describe_cut(other, counted));
        match conditions.fit(other).and_then(|condition| cut.map_or(Ok(condition), Err)) {
            Ok(condition) => ready.push((other, condition)),
            Err(why) => not_ready.push(why),
        }
    }
    let mut reasons: Vec<_> = status.data_differences.iter().map(ToString::to_string).collect();
    if ready.len() < quorum {
        reasons.push(format!("without {name}, the voters that are ready would be no quorum"));
        reasons.extend(not_ready);
    } else if wipe {
        reasons.extend(lacking(&ready, quorum));
    } else {
        // One copy keeps the files readable until the member is back.
        reasons.extend(lacking(&ready, 1));
    }
    if needs_witness {
        reasons.extend(ready.iter().filter_map(|(other, one)| witness::obstacle(other, one)));
    }
    if voters.contains(&name) {
        reasons.extend(backup_obstacles(status, conditions, name, &ready));
    }
    if wipe {
        reasons.extend(conditions.get(name).ok().and_then(|own| own.describe_unpublished(name)));
        if let bytes @ 1.. = conditions.most_bytes(|blocks| blocks.lost_bytes) {
            reasons.push(format!(
                "{} in large files are lost, and the disk of {name} may have them; replace or remove the files that litefs-py status names",
                size(bytes)
            ));
        }
    }
    let reported = |member: &str| conditions.get(member).map_or(&[][..], |one| &one.problems);
    for member in status.members.iter().map(|member| member.name.as_str()) {
        let blocking = reported(member).iter().filter(|problem| match problem.kind {
            // Its next start would fail.
            ProblemKind::SetupBroken => member == name && !wipe,
            // The connections that keep working with an expired certificate end with the stop.
            ProblemKind::CertificateExpiring => {
                member != name && problem.level == SafetyLevel::Failing
            }
            _ => false,
        });
        reasons.extend(blocking.map(ToString::to_string));
    }
    let stranded = status.applications.iter().filter(|one| depends_on(one, conditions, name));
    reasons.extend(stranded.map(|ApplicationStatus { name: application, guards, .. }| {
        let drained = status.drained.iter().find(|node| *node != name && guards.contains(node));
        let advice = drained.map_or_else(
            || "start its guard on one".to_owned(),
            |node| format!("run litefs-py app undrain {node}"),
        );
        format!("no other machine could run {application}; {advice}, or run litefs-py app stop {application}")
    }));
    let upgrades = conditions.upgrades();
    let others = upgrades.iter().filter(|(other, _)| *other != name);
    reasons.extend(others.map(|(other, stage)| stage.describe(other)));
    let members = status.members.iter().map(|member| member.name.clone());
    let unknown = members.filter(|member| conditions.get(member).is_err()).collect();
    let needs_more_members = voters.contains(&name) && status.members.len() < 3 && !needs_witness;
    StopCheck {
        can_stop: reasons.is_empty(),
        reasons,
        needs_more_members,
        upgrades,
        unknown,
        problems: status.safety.problems.clone(),
    }
}

/// Why the backup would not go on without this voter.
fn backup_obstacles(
    status: &Status,
    conditions: &Conditions,
    name: &str,
    ready: &[(&str, &Condition)],
) -> Vec<String> {
    let differs = status.config_differences.iter().any(|one| one.key == "backup.targets");
    if status.backups.is_empty() && !differs {
        return Vec::new();
    }
    let mut reasons =
        Vec::from_iter(clock_problem(status, conditions, name).map(|problem| problem.to_string()));
    let can_back_up = conditions.get(name).is_ok_and(|own| own.backup_obstacle.is_none());
    // Any voter may become the next leader.
    if status.leader.as_deref() == Some(name) && can_back_up {
        reasons.extend(ready.iter().filter_map(|(other, one)| one.describe_backup_obstacle(other)));
    }
    reasons
}

/// Describes what the voters lack, unless `copies` of them have every block that is not lost.
fn lacking(ready: &[(&str, &Condition)], copies: usize) -> Vec<String> {
    let lacking = ready.iter().filter(|(_, one)| one.blocks.missing_bytes > one.blocks.lost_bytes);
    let lacking: Vec<_> = lacking.map(|(name, one)| one.describe_missing(name)).collect();
    if ready.len() - lacking.len() < copies { lacking } else { Vec::new() }
}

/// Whether the member `name` is the only machine left that could run the application.
fn depends_on(application: &ApplicationStatus, conditions: &Conditions, name: &str) -> bool {
    let machines = || application.node.iter().chain(&application.standbys);
    application.state != ApplicationState::Stopped
        && machines().any(|machine| machine == name)
        && !machines().any(|machine| machine != name && conditions.fit(machine).is_ok())
}

/// Reports that the backup would stop without the member `without`, because the remaining voters' clocks disagree.
/// Returns `None` if too few clocks are known, because then the quorum itself is in doubt.
pub fn clock_problem(
    status: &Status,
    conditions: &Conditions,
    without: &str,
) -> Option<SafetyProblem> {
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
