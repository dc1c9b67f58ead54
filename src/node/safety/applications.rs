//! Finds the problems of the cluster's applications, from this node's status and the health that the members report.
//!
//! An application's *guard* is the process that supervises it on one machine, and a *standby* is a machine whose guard
//! could take over. A *drained* machine runs no applications. A *release* is the result of an update, a rollback or a
//! restore. A problem's kind gives it a default level and advice, which `with_next_step` replaces.

use super::condition::ClusterHealth;
use crate::health::is_application_problem;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::SafetyLevel::Unknown;
use litefs_py_base::engine::{ProblemKind as Kind, SafetyProblem as Problem, Status};
use litefs_py_base::releases::{OperationPhase, ReleaseKind};

/// Finds the applications that are down, unhealthy, or without a usable standby.
pub(super) fn application_problems(
    status: &Status,
    cluster_health: &ClusterHealth,
) -> Vec<Problem> {
    let mut problems = Vec::new();
    for application in &status.applications {
        problems.extend(availability_problem(application, status, cluster_health));
        problems.extend(failed_instances(application));
        problems.extend(tie_problem(application, status));
    }
    problems.extend(serve_outage_problem(cluster_health));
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
fn serve_outage_problem(cluster_health: &ClusterHealth) -> Option<Problem> {
    let mut has_failed = false;
    for condition in cluster_health.all() {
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
    cluster_health: &ClusterHealth,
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
        ApplicationState::Running if standbys.iter().any(|standby| cluster_health.fit(standby).is_ok()) => {
            return None;
        }
        ApplicationState::Running => problem(Kind::NoStandby, "has no standby that is ready"),
    })
}
