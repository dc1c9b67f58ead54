//! Lists the cluster's problems, from this node's status and the *condition* that each member reports of itself.
//!
//! The cluster is *safe* if it would survive the loss of any one machine, and has a current backup. Each problem has a
//! level (`Unknown`, `AtRisk` or `Failing`), and the worst one is the cluster's. A problem's kind gives it a default
//! level and advice, which `with_level` and `with_next_step` replace. The second argument of `Problem::new` is what the
//! problem is about, and is empty for the whole cluster.
//!
//! The engine calls [`add_member_reports`] for every status. That calls [`assess`], which has one function for each area:
//!
//! - [`quorum_problems`]. A member is *unfit* if its disk or mount has a fault. A *witness* is a third voter without
//!   data.
//! - [`file_problems`]. *Blocks* hold the content of large files, and each member needs its own copy of them.
//! - [`application_problems`]. An application's *guard* is the process that supervises it on one machine, and a
//!   *standby* is a machine whose guard could take over. A *drained* machine runs no applications.
//! - [`backup_problems`].

use super::condition::{ClusterHealth, UnknownBecause};
use super::stop_check::clock_problem;
use super::witness;
use crate::health::is_application_problem;
use litefs_py_base::QuorumSet;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::SafetyLevel::{AtRisk, Failing, Unknown};
use litefs_py_base::engine::{
    BackupStatus, BlockStatus, ConfigDifference, DataDifference, DiskCondition, MemberRole,
    ProblemKind as Kind, Safety, SafetyProblem as Problem, Status,
};
use litefs_py_base::releases::{OperationPhase, ReleaseKind};
use litefs_py_config::Config;
use litefs_py_members::History;

/// A backup target that is further behind is a problem.
const BACKUP_BEHIND_MAX_MS: u64 = 60_000;

/// A quorum that has been missing for a shorter time may be an ordinary election, so the cluster is not failing yet.
const ELECTION_MS_MAX: u64 = 3000;

/// How long a node that has started may take to find a quorum.
const START_SECONDS_MAX: u64 = 10;

/// Adds what the members report to a status that has only this node's own view: the guards' findings, the missing
/// blocks, and the cluster's safety. The `history` of incidents tells which problems follow from planned work.
pub fn add_member_reports(
    mut status: Status,
    conditions: &ClusterHealth,
    history: &History,
) -> Status {
    witness::set_has_one_copy(&mut status, conditions);
    for application in &mut status.applications {
        let findings = |node: &String| conditions.get(node).ok()?.guards.get(&application.name);
        let nodes = status.members.iter().map(|member| &member.name);
        application.machines =
            nodes.filter_map(|node| Some((node.clone(), findings(node)?.clone()))).collect();
        // An application is proven on a machine if its present definition has worked steadily there.
        let proven = application.machines.iter().filter(|(_, findings)| findings.is_proven);
        application.proven_on = proven.map(|(node, _)| node.clone()).collect();
    }
    status.safety =
        Safety::new(history.mark_planned_problems(&status, assess(&status, conditions).problems));
    status.blocks = count_missing_bytes(&status, conditions);
    status
}

/// Collects the problems of all areas, those that the status has already, and those that the members report.
pub fn assess(status: &Status, conditions: &ClusterHealth) -> Safety {
    let areas = [quorum_problems, file_problems, application_problems, backup_problems];
    let found = areas.iter().flat_map(|area| area(status, conditions));
    let differences = status.config_differences.iter().map(ConfigDifference::problem);
    let reported = conditions.0.iter().flat_map(|(name, health)| {
        let problems = health.condition.iter().flat_map(|condition| &condition.problems);
        problems.map(|problem| Problem { node: Some(name.clone()), ..problem.clone() })
    });
    let mut problems: Vec<_> =
        status.safety.problems.iter().cloned().chain(found).chain(differences).collect();
    for problem in reported {
        // Each member sees what is wrong on the mount, and such a problem is listed only once.
        if problems.iter().all(|known| known.text != problem.text) {
            problems.push(problem);
        }
    }
    Safety::new(problems)
}

/// Adapts the problems to the engine LiteFS, with which the node makes no backup and takes no witness.
pub fn adapt_for_litefs(status: &Status, config: &Config) -> Safety {
    let adapt = |problem: Problem| match problem.kind {
        Kind::NoBackup => (!config.litefs.external_backup).then(|| {
            let text =
                "whether there is a backup was not checked, because engine: litefs makes none";
            Problem::new(Kind::BackupNotChecked, "", text)
        }),
        Kind::FewVoters => {
            Some(problem.with_next_step("add a machine with litefs-py token create and join"))
        }
        // `NoQuorum` also means that LiteFS has no primary, which can last long while Raft has a leader.
        Kind::NoQuorum if status.quorum.ok && !problem.is_planned => {
            Some(problem.with_level(Failing))
        }
        _ => Some(problem),
    };
    Safety::new(status.safety.problems.iter().cloned().filter_map(adapt).collect())
}

/// Adds the bytes of blocks that each member lacks to this node's own count. A member also lacks the blocks that it has
/// not heard of, and one whose condition is unknown lacks all.
pub fn count_missing_bytes(status: &Status, conditions: &ClusterHealth) -> BlockStatus {
    let held = |blocks: &BlockStatus| blocks.bytes.saturating_sub(blocks.missing_bytes);
    let bytes = conditions.max_block_figure(|blocks| blocks.bytes).max(status.blocks.bytes);
    // `bytes` is the total size of the cluster's blocks, by the member that knows of the most.
    let missing_bytes = bytes - held(&status.blocks);
    let mut all = BlockStatus { bytes, missing_bytes, ..status.blocks.clone() };
    for member in &status.members {
        let missing_bytes = match conditions.get(&member.name) {
            _ if member.id == status.id => missing_bytes,
            Ok(condition) => bytes - held(&condition.blocks),
            Err(_) => {
                cov_mark::hit!(unknown_member_lacks_all_blocks);
                bytes
            }
        };
        if missing_bytes > 0 {
            all.missing_bytes_by_member.insert(member.name.clone(), missing_bytes);
            all.under_replicated_bytes = all.under_replicated_bytes.max(missing_bytes);
        }
    }
    all
}

/// Finds the problems of the Raft group: different data, no quorum, too few voters, and members that are not available.
fn quorum_problems(status: &Status, conditions: &ClusterHealth) -> Vec<Problem> {
    let mut problems: Vec<_> =
        status.data_differences.iter().map(DataDifference::problem).collect();
    problems.extend(witness::assess(status, conditions));
    // This node has no leader with a quorum.
    if status.leader.is_none() || !status.quorum.ok {
        let text = format!("{} reaches no leader with a quorum", status.name);
        let problem = Problem::new(Kind::NoQuorum, "", text);
        let may_be_election = match status.quorum.age_ms {
            Some(age_ms) => age_ms < ELECTION_MS_MAX,
            None => status.uptime_seconds < START_SECONDS_MAX,
        };
        problems.push(if may_be_election {
            problem.with_level(AtRisk).with_next_step("wait a few seconds for the election")
        } else {
            problem
        });
    }
    // The voters are too few, or too few of them can write.
    let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
    let witnesses = usize::from(witness::has_voting_witness(status));
    let voter_count = voters.clone().count() + witnesses;
    if voter_count < 3 {
        let text = "with fewer than three voters, the loss of one machine stops all writes";
        problems.push(Problem::new(Kind::FewVoters, "", text));
    }
    let working = voters
        .filter(|member| !conditions.disk(&member.name).is_some_and(DiskCondition::is_stalled));
    if voter_count > 0 && working.count() + witnesses < QuorumSet::size(voter_count) {
        let problem = Problem::new(Kind::NoQuorum, "", "the voters whose disks work are no quorum");
        problems.push(problem.with_next_step("repair the disks of the members that are unfit"));
    }
    // Single members: unfit, cut off from another member, or not ready.
    for member in &status.members {
        let name = &member.name;
        let unfit = conditions.describe_unfit(name);
        problems.extend(unfit.map(|why| Problem::new(Kind::MemberUnfit, name, why)));
        // The comparison of the ids takes each pair of members once.
        let others = status
            .members
            .iter()
            .filter(|other| member.reachable && other.id > member.id && other.reachable);
        for other in others.map(|other| &other.name) {
            let cut = conditions.describe_missing_link(name, other);
            problems.extend(
                cut.map(|why| Problem::new(Kind::MembersCut, &format!("{name} and {other}"), why)),
            );
        }
        problems.extend(conditions.ready(name).err().map(|why| match conditions.get(name) {
            Ok(_) => Problem::new(Kind::MemberNotReady, name, why),
            Err(UnknownBecause::Unreachable) => Problem::new(Kind::MemberLost, name, why),
            Err(_) => Problem::new(Kind::MemberNotReady, name, why).with_level(Unknown),
        }));
    }
    problems
}

/// Finds the files that cannot be read, or that have too few copies.
fn file_problems(status: &Status, conditions: &ClusterHealth) -> Vec<Problem> {
    let counts = conditions.all().map(|report| &report.blocks);
    let worst = counts.max_by_key(|report| (report.lost_bytes, report.unreachable_bytes));
    let mut problems = Vec::from_iter(worst.and_then(BlockStatus::unreadable));
    // Only a ready member's count is current, so any other may lack blocks without knowing it.
    let has_blocks =
        conditions.max_block_figure(|blocks| blocks.bytes).max(status.blocks.bytes) > 0;
    for name in status.members.iter().map(|member| &member.name) {
        let condition = conditions.get(name).ok();
        if let Some(reported) = condition.filter(|reported| reported.blocks.missing_bytes > 0) {
            problems.push(Problem::new(Kind::FilesMissing, name, reported.describe_missing(name)));
        } else if has_blocks && conditions.ready(name).is_err() {
            let text = format!("{name} may lack large files");
            problems.push(Problem::new(Kind::FilesMissing, name, text).with_level(Unknown));
        }
        // Unpublished writes are those that only this member has so far.
        let unpublished = condition.and_then(|reported| reported.describe_unpublished(name));
        problems.extend(unpublished.map(|why| Problem::new(Kind::FilesUnpublished, name, why)));
    }
    problems
}

/// Finds the applications that are down, unhealthy, or without a usable standby.
fn application_problems(status: &Status, conditions: &ClusterHealth) -> Vec<Problem> {
    let mut problems = Vec::new();
    for application in &status.applications {
        problems.extend(availability_problem(application, status, conditions));
        problems.extend(failed_instances(application));
        problems.extend(tie_problem(application, status));
    }
    problems.extend(serve_outage_problem(conditions));
    problems
}

/// Reports the machines on which an application fails, while it serves clients on others.
fn failed_instances(application: &ApplicationStatus) -> Option<Problem> {
    let ApplicationStatus { name, state, instances, failure, .. } = application;
    let failed = instances
        .iter()
        .flatten()
        .filter(|(_, instance)| instance.state == ApplicationState::Failed);
    let nodes: Vec<_> = failed.map(|(node, _)| node.as_str()).collect();
    (*state == ApplicationState::Running && !nodes.is_empty()).then(|| {
        let last = failure.as_ref().map_or_default(|why| format!("; it last failed {why}"));
        let text = format!("{name}: it does not work on {}{last}", nodes.join(", "));
        Problem::new(Kind::ApplicationUnhealthy, name, text)
    })
}

/// `litefs-py serve` runs the same application on every member, usually in containers. This reports that it works on
/// none of them. It is no outage if the application is merely starting on all members.
fn serve_outage_problem(conditions: &ClusterHealth) -> Option<Problem> {
    let mut has_failed = false;
    for condition in conditions.all() {
        // A member without such a problem has a working application, so there is nothing to report.
        let problem = condition.problems.iter().find(|problem| is_application_problem(problem))?;
        has_failed |= !problem.is_planned && problem.level != Unknown;
    }
    has_failed.then(|| {
        let text = "the application works on no member that answers";
        let problem = Problem::new(Kind::ApplicationFailed, "", text);
        Problem { application: None, ..problem }.with_next_step("read the logs of the containers")
    })
}

/// Checks an application that is tied to others, with which it has to share a machine. A standby is of no use to such a
/// group unless it can run all of it.
fn tie_problem(application: &ApplicationStatus, status: &Status) -> Option<Problem> {
    let name = &application.name;
    let ties = application.colocated_applications();
    let is_partner = |other: &&ApplicationStatus| {
        ties.contains(&other.name) && other.state == ApplicationState::Running
    };
    status.applications.iter().filter(is_partner).find_map(|partner| {
        let shares_standby =
            application.standbys.iter().any(|node| partner.standbys.contains(node));
        let why = if application.state != ApplicationState::Running {
            return None;
        } else if partner.node != application.node {
            format!("{name}: it runs on another machine than {}", partner.name)
        } else if shares_standby || application.standbys.is_empty() {
            return None;
        } else {
            format!("{name}: no standby can run both it and {}", partner.name)
        };
        Some(Problem::new(Kind::NoStandby, name, why))
    })
}

/// Reports an operation, such as an update or a restore, that keeps the application from its clients. That is never
/// safe.
fn operation_problem(
    ApplicationStatus { name, operation, .. }: &ApplicationStatus,
) -> Option<Problem> {
    let serves = |phase| matches!(phase, OperationPhase::Preparing | OperationPhase::Rolling);
    let operation = operation.as_ref().filter(|operation| !serves(operation.phase))?;
    let kind = operation.kind.as_str();
    // `trouble` says why the operation can be neither finished nor undone.
    Some(match &operation.trouble {
        Some(why) => {
            let text = format!(
                "{name} is down, because its unfinished {kind} cannot be taken back: {why}"
            );
            Problem::new(Kind::ApplicationFailed, name, text).with_next_step(format!(
                "repair that, or restore its directory; litefs-py app start {name} starts it on the data as they are"
            ))
        }
        None => Problem::new(
            Kind::ApplicationDown,
            name,
            format!("{name} serves no clients during its {kind}"),
        )
        .with_next_step(format!(
            "the cluster finishes that or takes it back; litefs-py app history {name} shows how"
        )),
    })
}

/// Whether the application's last update or rollback has taken effect, and so may be the cause of a failure.
fn is_after_deploy(application: &ApplicationStatus) -> bool {
    application.release.as_ref().is_some_and(|release| {
        release.has_taken_effect()
            && matches!(release.kind, ReleaseKind::Update | ReleaseKind::Rollback)
    })
}

/// Reports an application that does not run although it should, or that has no standby.
fn availability_problem(
    application: &ApplicationStatus,
    status: &Status,
    conditions: &ClusterHealth,
) -> Option<Problem> {
    let ApplicationStatus { name, state, standbys, .. } = application;
    // A drained machine that could otherwise run the application.
    let drained = status.drained.iter().find(|node| application.guards.contains(node));
    let problem = |kind, what: &str| Problem::new(kind, name, format!("{name} {what}"));
    if let Some(problem) = operation_problem(application) {
        return Some(problem);
    }
    // The arms for `Failed` go from the most specific advice to the least.
    Some(match state {
        ApplicationState::Stopped => return None,
        ApplicationState::Failed if application.is_halted => {
            problem(Kind::ApplicationFailed, "stays down after a failed release").with_next_step(application.advice_on_halt())
        }
        ApplicationState::Failed if is_after_deploy(application) => {
            problem(Kind::ApplicationFailed, "keeps failing").with_next_step(format!(
                "litefs-py app logs {name} may say why; litefs-py app rollback {name} goes back with the earlier data, \
                 and with --keep-data without them"
            ))
        }
        ApplicationState::Failed => match drained {
            Some(node) => problem(Kind::ApplicationFailed, "keeps failing")
                .with_next_step(format!("litefs-py app undrain {node} lets that machine try")),
            None => problem(Kind::ApplicationFailed, "has failed on every machine"),
        },
        ApplicationState::Waiting => {
            problem(Kind::ApplicationDown, "is not running on any machine")
        }
        ApplicationState::Starting | ApplicationState::Stopping => {
            problem(Kind::ApplicationDown, &format!("is {}, and serves no clients", state.as_str()))
        }
        ApplicationState::Running if standbys.iter().any(|standby| conditions.fit(standby).is_ok()) => {
            return None;
        }
        ApplicationState::Running => problem(Kind::NoStandby, "has no standby that is ready"),
    })
}

/// Finds the problems of the backup, and what would stop it after the loss of a voter.
fn backup_problems(status: &Status, conditions: &ClusterHealth) -> Vec<Problem> {
    let mut problems: Vec<_> = status.backups.iter().filter_map(target_problem).collect();
    if status.backups.is_empty() {
        let text = "there is no backup, so deleted data cannot be restored";
        problems.push(Problem::new(Kind::NoBackup, "", text));
    } else {
        let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
        for name in voters.map(|member| &member.name) {
            problems.extend(clock_problem(status, conditions, name));
            // What keeps the leader from the backup is reported above, in the status of each target.
            if status.leader.as_ref() == Some(name) {
                continue;
            }
            let follower = conditions.get(name).ok();
            let obstacle = follower.and_then(|condition| condition.describe_backup_obstacle(name));
            problems.extend(obstacle.map(|why| Problem::new(Kind::BackupUnusable, name, why)));
        }
    }
    problems
}

/// Reports the worst problem of one backup target.
fn target_problem(target: &BackupStatus) -> Option<Problem> {
    let url = &target.url;
    let problem = |kind, why: &str| Problem::new(kind, url, format!("{url}: {why}"));
    Some(if let Some(why) = &target.failure {
        problem(Kind::BackupFailing, why)
    } else if let Some(why) = &target.drill_failure {
        problem(Kind::TestRestoreFailed, &format!("the last test restore failed: {why}"))
    } else if target.behind_ms > BACKUP_BEHIND_MAX_MS {
        problem(Kind::BackupFailing, &format!("the backup is {} s behind", target.behind_ms / 1000))
    } else if target.stored_ms.is_none() && target.behind_ms > 0 {
        // A new leader, or a new target, has no stored time before its first upload. An empty cluster never uploads
        // anything, but it is not behind either.
        let first_round = problem(Kind::BackupFailing, "the leader has not reported on it yet");
        Problem { is_planned: true, ..first_round }
    } else {
        return None;
    })
}
