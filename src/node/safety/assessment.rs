//! Lists the cluster's problems. The cluster is *safe* if it would survive the loss of any one machine, and has a
//! current backup.
//!
//! There are two inputs. [`Status`] is this node's own view. [`ClusterHealth`] has the *condition* that each member
//! reports of itself: its `get` returns that condition or why it is unknown, and its `ready` also fails if the member
//! says that it is not ready.
//!
//! Each request for the status calls [`add_member_reports`]. That calls [`assess`], which has a function for each area:
//!
//! - [`quorum_problems`]. A member is *unfit* if its disk or mount has a fault. A *witness* is a third voter without
//!   data.
//! - [`file_problems`]. *Blocks* hold the content of large files, and each member needs its own copy of them.
//!   [`count_missing_bytes`] adds up what each member lacks.
//! - [`application_problems`], which has a file of its own.
//! - [`backup_problems`]. A *target* is a bucket or a directory that holds a backup.
//!
//! On a node whose databases LiteFS replicates, [`adapt_for_litefs`] then corrects the list.
//!
//! `Problem::new` takes a kind, a subject (empty for the whole cluster) and a text. The kind gives the problem a level
//! and advice, which `with_level` and `with_next_step` replace. The worst level (`Unknown`, `AtRisk` or `Failing`) is
//! the cluster's. A *planned* problem is expected to pass by itself, such as the absence of a member that was stopped.

use super::applications::application_problems;
use super::condition::{ClusterHealth, UnknownBecause};
use super::stop_check::clock_problem;
use super::witness;
use litefs_py_base::QuorumSet;
use litefs_py_base::engine::SafetyLevel::{AtRisk, Failing, Unknown};
use litefs_py_base::engine::{
    BackupStatus, BlockStatus, ConfigDifference, DataDifference, DiskCondition, MemberRole,
    ProblemKind as Kind, Safety, SafetyProblem as Problem, Status,
};
use litefs_py_config::Config;
use litefs_py_members::History;

/// A backup target that is further behind is a problem.
const BACKUP_BEHIND_MAX_MS: u64 = 60_000;

/// A quorum that has been missing for a shorter time may be an ordinary election, so the cluster is not failing yet.
const ELECTION_MS_MAX: u64 = 3000;

/// How long a node that has started may take to find a quorum.
const START_SECONDS_MAX: u64 = 10;

/// Adds what the members report to a status that has only this node's own view: the findings of the *guards*, which
/// supervise an application on each machine, the cluster's safety, and the missing blocks. The `history` of incidents
/// tells which problems follow from planned work.
pub fn add_member_reports(
    mut status: Status,
    cluster_health: &ClusterHealth,
    history: &History,
) -> Status {
    // For a cluster with a witness, this notes whether only one of the two nodes has all data.
    witness::set_has_one_copy(&mut status, cluster_health);
    for application in &mut status.applications {
        let findings = |node: &String| cluster_health.get(node).ok()?.guards.get(&application.name);
        let nodes = status.members.iter().map(|member| &member.name);
        application.machines =
            nodes.filter_map(|node| Some((node.clone(), findings(node)?.clone()))).collect();
        // An application is proven on a machine if its present definition has worked steadily there.
        let proven = application.machines.iter().filter(|(_, findings)| findings.is_proven);
        application.proven_on = proven.map(|(node, _)| node.clone()).collect();
    }
    status.safety = Safety::new(
        history.mark_planned_problems(&status, assess(&status, cluster_health).problems),
    );
    status.blocks = count_missing_bytes(&status, cluster_health);
    status
}

/// Collects the problems of all areas, those that the status has already, and those that the members report.
pub fn assess(status: &Status, cluster_health: &ClusterHealth) -> Safety {
    let areas = [quorum_problems, file_problems, application_problems, backup_problems];
    let found = areas.iter().flat_map(|area| area(status, cluster_health));
    let differences = status.config_differences.iter().map(ConfigDifference::problem);
    let reported = cluster_health.0.iter().flat_map(|(name, health)| {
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

/// Adapts the problems to a node whose databases LiteFS replicates. That node makes no backup and takes no witness.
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

/// Extends this node's figures of blocks by the bytes that each member lacks: the cluster's total, less what that
/// member holds. So blocks that a member has not heard of count too, and a member whose condition is unknown lacks all.
pub fn count_missing_bytes(status: &Status, cluster_health: &ClusterHealth) -> BlockStatus {
    let held = |blocks: &BlockStatus| blocks.bytes.saturating_sub(blocks.missing_bytes);
    // The total size of the cluster's blocks, by the member that knows of the most.
    let bytes = cluster_health.max_block_figure(|blocks| blocks.bytes).max(status.blocks.bytes);
    let own_missing_bytes = bytes - held(&status.blocks);
    let mut all = BlockStatus { bytes, missing_bytes: own_missing_bytes, ..status.blocks.clone() };
    for member in &status.members {
        let missing_bytes = match cluster_health.get(&member.name) {
            _ if member.id == status.id => own_missing_bytes,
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
fn quorum_problems(status: &Status, cluster_health: &ClusterHealth) -> Vec<Problem> {
    let mut problems: Vec<_> =
        status.data_differences.iter().map(DataDifference::problem).collect();
    problems.extend(witness::assess(status, cluster_health));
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
        .filter(|member| !cluster_health.disk(&member.name).is_some_and(DiskCondition::is_stalled));
    if voter_count > 0 && working.count() + witnesses < QuorumSet::size(voter_count) {
        let problem = Problem::new(Kind::NoQuorum, "", "the voters whose disks work are no quorum");
        problems.push(problem.with_next_step("repair the disks of the members that are unfit"));
    }
    // Single members: unfit, cut off from another member, or not ready.
    for member in &status.members {
        let name = &member.name;
        let unfit = cluster_health.describe_unfit(name);
        problems.extend(unfit.map(|why| Problem::new(Kind::MemberUnfit, name, why)));
        // The comparison of the ids takes each pair of members once.
        let others = status
            .members
            .iter()
            .filter(|other| member.reachable && other.id > member.id && other.reachable);
        for other in others.map(|other| &other.name) {
            let cut = cluster_health.describe_missing_link(name, other);
            problems.extend(
                cut.map(|why| Problem::new(Kind::MembersCut, &format!("{name} and {other}"), why)),
            );
        }
        problems.extend(cluster_health.ready(name).err().map(
            |why| match cluster_health.get(name) {
                Ok(_) => Problem::new(Kind::MemberNotReady, name, why),
                Err(UnknownBecause::Unreachable) => Problem::new(Kind::MemberLost, name, why),
                Err(_) => Problem::new(Kind::MemberNotReady, name, why).with_level(Unknown),
            },
        ));
    }
    problems
}

/// Finds the files that cannot be read, or that have too few copies.
fn file_problems(status: &Status, cluster_health: &ClusterHealth) -> Vec<Problem> {
    let counts = cluster_health.all().map(|report| &report.blocks);
    let worst = counts.max_by_key(|report| (report.lost_bytes, report.unreachable_bytes));
    let mut problems = Vec::from_iter(worst.and_then(BlockStatus::unreadable));
    // Only a ready member's count is current, so any other may lack blocks without knowing it.
    let has_blocks =
        cluster_health.max_block_figure(|blocks| blocks.bytes).max(status.blocks.bytes) > 0;
    for name in status.members.iter().map(|member| &member.name) {
        let condition = cluster_health.get(name).ok();
        if let Some(reported) = condition.filter(|reported| reported.blocks.missing_bytes > 0) {
            problems.push(Problem::new(Kind::FilesMissing, name, reported.describe_missing(name)));
        } else if has_blocks && cluster_health.ready(name).is_err() {
            let text = format!("{name} may lack large files");
            problems.push(Problem::new(Kind::FilesMissing, name, text).with_level(Unknown));
        }
        // Unpublished writes are those that only this member has so far.
        let unpublished = condition.and_then(|reported| reported.describe_unpublished(name));
        problems.extend(unpublished.map(|why| Problem::new(Kind::FilesUnpublished, name, why)));
    }
    problems
}

/// Finds the problems of the backup, and what would stop it after the loss of a voter.
fn backup_problems(status: &Status, cluster_health: &ClusterHealth) -> Vec<Problem> {
    let mut problems: Vec<_> = status.backups.iter().filter_map(target_problem).collect();
    if status.backups.is_empty() {
        let text = "there is no backup, so deleted data cannot be restored";
        problems.push(Problem::new(Kind::NoBackup, "", text));
    } else {
        let voters = status.members.iter().filter(|member| member.role != MemberRole::Learner);
        for name in voters.map(|member| &member.name) {
            problems.extend(clock_problem(status, cluster_health, name));
            // If the leader cannot use the backup, `target_problem` has reported that already.
            if status.leader.as_ref() == Some(name) {
                continue;
            }
            let follower = cluster_health.get(name).ok();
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
