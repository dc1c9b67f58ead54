//! Derives the cluster's safety from a node's status and the members' conditions.

use std::cmp::Reverse;

use super::condition::{Condition, Conditions, NoCondition};
use super::{clocks, witness};
use litefs_py_base::QuorumSet;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::SafetyLevel::{self, AtRisk, Failing, Safe, Unknown};
use litefs_py_base::engine::{
    BackupStatus, BlockStatus, DiskCondition, MemberRole, Safety, SafetyArea, SafetyProblem, Status,
};

const BACKUP_BEHIND_MAX_MS: u64 = 60_000;

type Finding = (SafetyLevel, String);

/// Completes a status that has only this node's own blocks, and no verdict.
pub fn complete(mut status: Status, conditions: &Conditions) -> Status {
    witness::count_copies(&mut status, conditions);
    for application in &mut status.applications {
        let findings = |node: &String| conditions.of(node).ok()?.guards.get(&application.name);
        let nodes = status.members.iter().map(|member| &member.name);
        application.machines =
            nodes.filter_map(|node| Some((node.clone(), findings(node)?.clone()))).collect();
        let proven = application.machines.iter().filter(|(_, findings)| findings.is_proven);
        application.proven_on = proven.map(|(node, _)| node.clone()).collect();
    }
    status.safety = assess(&status, conditions);
    status.blocks = count_copies(&status, conditions);
    status
}

pub fn assess(status: &Status, conditions: &Conditions) -> Safety {
    let problems_of = |area, findings: Vec<Finding>| {
        findings.into_iter().map(move |(level, text)| SafetyProblem {
            area,
            level,
            text,
            application: None,
        })
    };
    let mut problems: Vec<_> = problems_of(SafetyArea::Quorum, quorum(status, conditions))
        .chain(problems_of(SafetyArea::Files, files(status, conditions)))
        .chain(applications(status, conditions))
        .chain(problems_of(SafetyArea::Backup, backup(status, conditions)))
        .collect();
    problems.sort_by_key(|problem| Reverse(problem.level));
    Safety { level: problems.first().map_or(Safe, |worst| worst.level), problems }
}

/// Adds what each member lacks to this node's own count. A member also lacks the blocks that it has not heard of.
pub fn count_copies(status: &Status, conditions: &Conditions) -> BlockStatus {
    let held = |blocks: &BlockStatus| blocks.bytes.saturating_sub(blocks.missing_bytes);
    let bytes = conditions.most_bytes(|blocks| blocks.bytes).max(status.blocks.bytes);
    let missing_bytes = bytes - held(&status.blocks);
    let mut all = BlockStatus { bytes, missing_bytes, ..status.blocks.clone() };
    for member in &status.members {
        let missing_bytes = match conditions.of(&member.name) {
            _ if member.id == status.id => missing_bytes,
            Ok(condition) => bytes - held(&condition.blocks),
            Err(_) => bytes,
        };
        if missing_bytes > 0 {
            all.missing_bytes_by_member.insert(member.name.clone(), missing_bytes);
            all.under_replicated_bytes = all.under_replicated_bytes.max(missing_bytes);
        }
    }
    all
}

fn quorum(status: &Status, conditions: &Conditions) -> Vec<Finding> {
    let differences = status.data_differences.iter();
    let mut found: Vec<_> = differences.map(|one| (Failing, one.to_string())).collect();
    found.extend(witness::assess(status, conditions));
    if status.leader.is_none() || !status.quorum.ok {
        found.push((Failing, format!("{} reaches no leader with a quorum", status.name)));
    }
    let voters = status.members.iter().filter(|one| one.role != MemberRole::Learner);
    let witnesses = usize::from(witness::votes(status));
    let voter_count = voters.clone().count() + witnesses;
    if voter_count < 3 {
        let text = "with fewer than three voters, the loss of one machine stops all writes";
        found.push((AtRisk, text.to_owned()));
    }
    let working =
        voters.filter(|one| !conditions.disk(&one.name).is_some_and(DiskCondition::is_stalled));
    if voter_count > 0 && working.count() + witnesses < QuorumSet::size(voter_count) {
        found.push((Failing, "the voters whose disks work are no quorum".to_owned()));
    }
    for member in &status.members {
        found.extend(conditions.describe_unfit(&member.name).map(|why| (AtRisk, why)));
        let others = status.members.iter().filter(|other| other.id > member.id && other.reachable);
        let cuts = others.filter_map(|other| conditions.describe_cut(&member.name, &other.name));
        found.extend(cuts.filter(|_| member.reachable).map(|why| (AtRisk, why)));
        let level = match conditions.of(&member.name) {
            Ok(_) | Err(NoCondition::Unreachable) => AtRisk,
            Err(_) => Unknown,
        };
        found.extend(conditions.ready(&member.name).err().map(|why| (level, why)));
    }
    found
}

fn files(status: &Status, conditions: &Conditions) -> Vec<Finding> {
    let mut found = Vec::new();
    let counts = conditions.all().map(|one| &one.blocks);
    if let Some(worst) = counts.max_by_key(|one| (one.lost_bytes, one.unreachable_bytes)) {
        let level = if worst.lost_bytes > 0 { Failing } else { AtRisk };
        found.extend(worst.describe_unreadable().map(|why| (level, why)));
    }
    if conditions.all().any(|one| one.has_set_aside) {
        let text = "lost+found on the mount has writes that did not reach their files; save what you need, and remove them";
        found.push((AtRisk, text.to_owned()));
    }
    let has_blocks = conditions.most_bytes(|blocks| blocks.bytes).max(status.blocks.bytes) > 0;
    for name in status.members.iter().map(|member| &member.name) {
        let condition = conditions.of(name).ok();
        if let Some(one) = condition.filter(|one| one.blocks.missing_bytes > 0) {
            found.push((AtRisk, one.describe_missing(name)));
        } else if has_blocks && conditions.ready(name).is_err() {
            found.push((Unknown, format!("{name} may lack large files")));
        }
        found.extend(condition.and_then(|one| Some((AtRisk, one.describe_unpublished(name)?))));
    }
    found
}

fn applications(status: &Status, conditions: &Conditions) -> Vec<SafetyProblem> {
    let problem = |name: Option<&str>, (level, text): Finding| SafetyProblem {
        area: SafetyArea::Applications,
        level,
        text,
        application: name.map(str::to_owned),
    };
    let mut problems = Vec::new();
    for one in &status.applications {
        let findings =
            application(one, status, conditions).into_iter().chain(separation(one, status));
        problems.extend(findings.map(|finding| problem(Some(&one.name), finding)));
    }
    for warning in conditions.all().flat_map(Condition::parse_warnings) {
        problems.push(problem(warning.application, (AtRisk, warning.text.to_owned())));
    }
    problems
}

/// Rule 121: a standby is of no use to a group unless it can run all of it.
fn separation(application: &ApplicationStatus, status: &Status) -> Option<Finding> {
    let name = &application.name;
    let ties = application.ties();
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
        Some((AtRisk, why))
    })
}

fn application(
    application: &ApplicationStatus,
    status: &Status,
    conditions: &Conditions,
) -> Option<Finding> {
    let ApplicationStatus { name, state, standbys, .. } = application;
    let drained = status.drained.iter().find(|node| application.guards.contains(node));
    Some(match state {
        ApplicationState::Stopped => return None,
        ApplicationState::Failed => match drained {
            Some(node) => (
                Failing,
                format!("{name} keeps failing; litefs-py app undrain {node} lets that machine try"),
            ),
            None => (Failing, format!("{name} has failed on every machine")),
        },
        ApplicationState::Waiting => (Failing, format!("{name} is not running on any machine")),
        ApplicationState::Starting | ApplicationState::Stopping => {
            (Failing, format!("{name} is {}, and serves no clients", state.word()))
        }
        ApplicationState::Running if standbys.iter().any(|on| conditions.fit(on).is_ok()) => {
            return None;
        }
        ApplicationState::Running => (AtRisk, format!("{name} has no standby that is ready")),
    })
}

fn backup(status: &Status, conditions: &Conditions) -> Vec<Finding> {
    let mut found: Vec<_> = status.backups.iter().filter_map(target).collect();
    if status.backups.is_empty() {
        found.push((AtRisk, "there is no backup, so deleted data cannot be restored".to_owned()));
    } else {
        let voters = status.members.iter().filter(|one| one.role != MemberRole::Learner);
        for name in voters.map(|one| &one.name) {
            found.extend(clocks::obstacle(status, conditions, name).map(|why| (AtRisk, why)));
            // The state of each target tells what keeps the leader from it.
            let follower =
                conditions.of(name).ok().filter(|_| status.leader.as_ref() != Some(name));
            let obstacle = follower.and_then(|one| one.describe_backup_obstacle(name));
            found.extend(obstacle.map(|why| (AtRisk, why)));
        }
    }
    let differences = status.config_differences.iter().filter(|one| one.key.starts_with("backup"));
    found.extend(differences.map(|one| (AtRisk, one.to_string())));
    found
}

fn target(target: &BackupStatus) -> Option<Finding> {
    let (level, why) = if let Some(why) = &target.failure {
        (AtRisk, why.clone())
    } else if let Some(why) = &target.drill_failure {
        (AtRisk, format!("the last test restore failed: {why}"))
    } else if target.behind_ms > BACKUP_BEHIND_MAX_MS {
        (AtRisk, format!("the backup is {} s behind", target.behind_ms / 1000))
    } else if target.stored_ms.is_none() {
        (Unknown, "nothing is known to be in the backup yet".to_owned())
    } else {
        return None;
    };
    Some((level, format!("{}: {why}", target.url)))
}
