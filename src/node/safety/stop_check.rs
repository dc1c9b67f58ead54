//! Decides whether the cluster can do without a member, for `litefs-py member can-stop` and for rolling upgrades.
//!
//! All members have just tested themselves. [`ClusterHealth`] has each one's result, its [`Condition`], and `status` is
//! this node's view of the cluster. [`check_stop`] collects the reasons against the stop, in this order:
//!
//! 1. The members' data differ.
//! 2. The remaining voters would be no quorum ([`reliable_voters`]), or lack *blocks*, which hold the content of large
//!    files ([`block_shortage`]). In a cluster of two nodes and a *witness*, a third voter without data, one node is a
//!    quorum if it can borrow the witness's vote.
//! 3. The backup would stop ([`backup_obstacles`]).
//! 4. Wiping the member's disk would destroy data ([`wipe_obstacles`]), or it could not return ([`blocking_problems`]).
//! 5. No other machine could run one of the applications ([`stranded_applications`]).
//! 6. Another machine is being upgraded.
//!
//! # Rules
//!
//! - **Only proven voters count.** A voter counts toward the remaining quorum only if it has just written to its disk,
//!   has room, and reaches the other voters that count. The leader may stop only if those voters have just read the
//!   backup's targets. Otherwise a stop could leave a survivor with a full disk, and end all writes.
//! - **The remaining clocks agree.** The backup takes its time from a quorum of clocks that agree, the witness's
//!   included, so that one wrong clock cannot expire its history. While there is a backup, the clocks that would remain
//!   after the loss of any voter have to be such a quorum. Otherwise a witness whose clock is an hour off would stop
//!   the backup when one node is lost, which is just when new data has only one copy.

use super::condition::{ClusterHealth, Condition};
use super::witness;
use litefs_py_backup::agreed_offset_ms;
use litefs_py_base::QuorumSet;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::{
    MemberRole, ProblemKind, SafetyLevel, SafetyProblem, Status, StopCheck,
};
use litefs_py_base::report::size;

/// Collects all reasons against stopping the member `name`. With `wipe`, it does not come back with its data.
pub fn check_stop(
    status: &Status,
    cluster_health: &ClusterHealth,
    name: &str,
    wipe: bool,
) -> StopCheck {
    let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
    let voters: Vec<_> = voters.map(|member| member.name.as_str()).collect();
    let needs_witness = witness::has_voting_witness(status) && voters.contains(&name);
    // With the witness's vote, one node is a quorum.
    let quorum = if needs_witness { 1 } else { QuorumSet::size(voters.len()) };
    let (counted_voters, not_ready) = reliable_voters(&voters, cluster_health, name);

    let mut reasons: Vec<_> = status.data_differences.iter().map(ToString::to_string).collect();
    // The counted voters have to be a quorum, and have the large files. After a wipe, a whole quorum needs the files.
    if counted_voters.len() < quorum {
        reasons.push(format!("without {name}, the voters that are ready would be no quorum"));
        reasons.extend(not_ready);
    } else if wipe {
        reasons.extend(block_shortage(&counted_voters, quorum));
    } else {
        // One copy keeps the files readable until the member is back.
        reasons.extend(block_shortage(&counted_voters, 1));
    }
    // The remaining node has to be able to borrow the witness's vote, and the backup has to go on.
    if needs_witness {
        reasons.extend(
            counted_voters
                .iter()
                .filter_map(|(other, condition)| witness::why_cannot_work_alone(other, condition)),
        );
    }
    if voters.contains(&name) {
        reasons.extend(backup_obstacles(status, cluster_health, name, &counted_voters));
    }
    if wipe {
        reasons.extend(wipe_obstacles(cluster_health, name));
    }
    reasons.extend(blocking_problems(status, cluster_health, name, wipe));
    reasons.extend(stranded_applications(status, cluster_health, name));
    // Only one machine at a time may be down for an upgrade.
    let upgrades = cluster_health.upgrades();
    let others = upgrades.iter().filter(|(other, _)| *other != name);
    reasons.extend(others.map(|(other, stage)| stage.describe(other)));
    let members = status.members.iter().map(|member| member.name.clone());
    let unknown = members.filter(|member| cluster_health.get(member).is_err()).collect();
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

/// The `voters` other than `name` on which the cluster could rely, and a reason against each of the rest.
fn reliable_voters<'a>(
    voters: &[&'a str],
    cluster_health: &'a ClusterHealth,
    name: &str,
) -> (Vec<(&'a str, &'a Condition)>, Vec<String>) {
    let mut counted_voters: Vec<(&str, &Condition)> = Vec::new();
    let mut not_ready = Vec::new();
    for other in voters.iter().copied().filter(|voter| *voter != name) {
        // Voters that reach this node may still not reach each other.
        let missing_link = counted_voters
            .iter()
            .find_map(|(counted, _)| cluster_health.describe_missing_link(other, counted));
        // A member is `fit` if it has reported that it is ready, and its disk has no fault.
        match (cluster_health.fit(other), missing_link) {
            (Ok(condition), None) => counted_voters.push((other, condition)),
            (Err(why), _) | (Ok(_), Some(why)) => not_ready.push(why),
        }
    }
    (counted_voters, not_ready)
}

/// What a wipe would destroy that only this member has, or may have.
fn wipe_obstacles(cluster_health: &ClusterHealth, name: &str) -> Vec<String> {
    let unpublished =
        cluster_health.get(name).ok().and_then(|condition| condition.describe_unpublished(name));
    let mut reasons = Vec::from_iter(unpublished);
    if let bytes @ 1.. = cluster_health.max_block_figure(|blocks| blocks.lost_bytes) {
        reasons.push(format!(
            "{} in large files are lost, and the disk of {name} may have them; replace or remove the files that litefs-py status names",
            size(bytes)
        ));
    }
    reasons
}

/// The members' reported problems that would keep the stopped member from coming back.
fn blocking_problems(
    status: &Status,
    cluster_health: &ClusterHealth,
    name: &str,
    wipe: bool,
) -> Vec<String> {
    let mut reasons = Vec::new();
    for member in status.members.iter().map(|member| member.name.as_str()) {
        let Ok(condition) = cluster_health.get(member) else { continue };
        let blocking = condition.problems.iter().filter(|problem| match problem.kind {
            // The member that stops could not start again.
            ProblemKind::SetupBroken => member == name && !wipe,
            // Another member's certificate has expired. Its open connections still work, but it could make no new one to
            // the stopped member when that returns.
            ProblemKind::CertificateExpiring => {
                member != name && problem.level == SafetyLevel::Failing
            }
            _ => false,
        });
        reasons.extend(blocking.map(ToString::to_string));
    }
    reasons
}

/// The applications that no other machine could run. A guard is an application's supervisor on one machine, and a drained
/// machine runs none.
fn stranded_applications(
    status: &Status,
    cluster_health: &ClusterHealth,
    name: &str,
) -> Vec<String> {
    let describe = |ApplicationStatus { name: application, guards, .. }: &ApplicationStatus| {
        let drained = status.drained.iter().find(|node| *node != name && guards.contains(node));
        let advice = drained.map_or_else(
            || "start its guard on one".to_owned(),
            |node| format!("run litefs-py app undrain {node}"),
        );
        format!(
            "no other machine could run {application}; {advice}, or run litefs-py app stop {application}"
        )
    };
    let stranded = status
        .applications
        .iter()
        .filter(|application| depends_on(application, cluster_health, name));
    stranded.map(describe).collect()
}

/// Why the backup would not go on without this voter.
fn backup_obstacles(
    status: &Status,
    cluster_health: &ClusterHealth,
    name: &str,
    counted_voters: &[(&str, &Condition)],
) -> Vec<String> {
    // If the members' targets differ, another member may have a backup although this node has none.
    let differs =
        status.config_differences.iter().any(|difference| difference.key == "backup.targets");
    if status.backups.is_empty() && !differs {
        return Vec::new();
    }
    let mut reasons = Vec::from_iter(
        clock_problem(status, cluster_health, name).map(|problem| problem.to_string()),
    );
    let can_back_up =
        cluster_health.get(name).is_ok_and(|condition| condition.backup_obstacle.is_none());
    // Any voter may become the next leader, so each has to be able to use the targets. If the present leader cannot use
    // them either, its stop makes nothing worse.
    if status.leader.as_deref() == Some(name) && can_back_up {
        reasons.extend(
            counted_voters
                .iter()
                .filter_map(|(other, condition)| condition.describe_backup_obstacle(other)),
        );
    }
    reasons
}

/// Describes what the voters lack, unless `copies` of them have every block that is not lost. A block is *missing* on a
/// member that lacks it, and *lost* if no member provides it.
fn block_shortage(counted_voters: &[(&str, &Condition)], copies: usize) -> Vec<String> {
    let incomplete: Vec<_> = counted_voters
        .iter()
        .filter(|(_, condition)| condition.blocks.missing_bytes > condition.blocks.lost_bytes)
        .map(|(name, condition)| condition.describe_missing(name))
        .collect();
    if counted_voters.len() - incomplete.len() < copies { incomplete } else { Vec::new() }
}

/// Whether the member `name` is the only machine left that could run the application.
fn depends_on(application: &ApplicationStatus, cluster_health: &ClusterHealth, name: &str) -> bool {
    let machines = || application.node.iter().chain(&application.standbys);
    application.state != ApplicationState::Stopped
        && machines().any(|machine| machine == name)
        && !machines().any(|machine| machine != name && cluster_health.fit(machine).is_ok())
}

/// Reports that the backup would stop without the member `without`, because the remaining voters' clocks disagree.
/// Returns `None` if too few clocks are known, because then the quorum itself is in doubt.
pub fn clock_problem(
    status: &Status,
    cluster_health: &ClusterHealth,
    without: &str,
) -> Option<SafetyProblem> {
    // Collect the clock of each voter. For the witness's clock, this node's own reading is preferred.
    let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
    let mut clocks: Vec<_> = voters
        .map(|voter| {
            (voter.name.as_str(), cluster_health.0.get(&voter.name).and_then(|health| health.clock))
        })
        .collect();
    if witness::has_voting_witness(status) {
        let own_health = cluster_health.0.get(&status.name).into_iter();
        let clock =
            own_health.chain(cluster_health.0.values()).find_map(|health| health.witness_clock);
        clocks.push(("the witness", clock));
    }
    let voter_count = clocks.len();
    // Sort the remaining clocks from the slowest to the fastest, and measure the others against the slowest.
    // `agreed_offset_ms` counts that one too, with an offset of 0.
    let remaining = clocks.into_iter().filter(|(name, _)| *name != without);
    let mut remaining: Vec<_> =
        remaining.filter_map(|(name, clock)| Some((clock?.ahead_ms(), name))).collect();
    remaining.sort_unstable();
    let ((first_ms, first), others) = remaining.split_first()?;
    let others_ms: Vec<_> = others.iter().map(|(ms, _)| ms.saturating_sub(*first_ms)).collect();
    let are_enough_clocks_known = remaining.len() >= QuorumSet::size(voter_count);
    if !are_enough_clocks_known || agreed_offset_ms(&others_ms, voter_count).is_some() {
        return None;
    }
    let (_, last) = others.last()?;
    // The difference is rounded to whole seconds.
    let text = format!(
        "the clock of {first} is {} s behind that of {last}, so the backup would stop without {without}",
        others_ms.last()?.saturating_add(500) / 1000
    );
    Some(SafetyProblem::new(ProblemKind::ClocksDiffer, "", text))
}
