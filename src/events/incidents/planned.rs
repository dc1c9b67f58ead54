//! Rule 177: which problems an operator has caused on purpose. Nobody is told of them, unless they last too long.

use super::{List, distance_ms};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyProblem, Status};
use litefs_py_base::releases::OperationPhase;

/// How long a reboot, or the start of an application, may take.
const PLANNED_MS: i64 = 10 * 60_000;

/// How long a node that is back may take to catch up, and its guards to report.
const RETURN_MS: i64 = 60_000;

/// How long the guards may take to bring the earlier release back, after one was taken back.
const INSTALL_MS: i64 = 30_000;

/// How much later than its cause a problem may be noticed.
const DELAY_MS: i64 = 3000;

pub fn is_planned(problem: &SafetyProblem, status: &Status, list: &List, now_ms: i64) -> bool {
    if problem.kind == ProblemKind::MemberLost {
        return excuses_absence(&problem.subject, list, now_ms);
    }
    let mut lost = status.members.iter().filter(|member| !member.reachable);
    if problem.kind.can_follow_a_stop()
        && recent_stops(list, now_ms).next().is_some()
        && lost.all(|member| excuses_absence(&member.name, list, now_ms))
    {
        return true;
    }
    let open = list.open(IncidentKind::Problem(problem.kind), &problem.subject);
    let since_ms = open.map_or(now_ms, |entry| entry.incident.since_ms);
    let mut applications = status.applications.iter();
    let application = applications.find(|one| problem.application.as_ref() == Some(&one.name));
    distance_ms(now_ms, since_ms) < PLANNED_MS
        && application.is_some_and(|one| {
            is_being_changed(one, problem.kind, (since_ms, now_ms), &status.drained, list)
        })
}

/// Whether the member was stopped on purpose. A node that has just been started may have missed the stops of the others.
pub fn excuses_absence(member: &str, list: &List, now_ms: i64) -> bool {
    recent_stops(list, now_ms).any(|stop| stop.subject == member || !stop.is_open())
}

fn recent_stops(list: &List, now_ms: i64) -> impl Iterator<Item = &Incident> {
    list.incidents().filter(move |one| {
        one.kind == IncidentKind::MemberStopped
            && distance_ms(now_ms, one.since_ms) < PLANNED_MS
            && one.until_ms.is_none_or(|until_ms| distance_ms(now_ms, until_ms) < RETURN_MS)
    })
}

fn is_being_changed(
    application: &ApplicationStatus,
    kind: ProblemKind,
    (since_ms, now_ms): (i64, i64),
    drained: &[String],
    list: &List,
) -> bool {
    use IncidentKind::{ApplicationMoved, ApplicationStarted, Release};
    let operation = application.operation.as_ref();
    if let Some(operation) = operation.filter(|it| it.phase != OperationPhase::Preparing) {
        return operation.trouble.is_none();
    }
    let mut changes = list.entries().iter().rev().filter(|entry| entry.index.is_some());
    let last = changes.find(|entry| entry.incident.subject == application.name);
    let last = last.map(|entry| &entry.incident);
    match (kind, application.state) {
        (ProblemKind::NoStandby, _) => {
            application.machines.values().any(|one| one.is_fetching)
                || application.guards.iter().any(|node| drained.contains(node))
        }
        (ProblemKind::ApplicationDown, ApplicationState::Stopping) => true,
        (ProblemKind::ApplicationDown, ApplicationState::Waiting) => last.is_some_and(|last| {
            last.kind == Release && distance_ms(now_ms, last.since_ms) < INSTALL_MS
        }),
        // An instance that has been ready before is in this state too, when its check fails.
        (ProblemKind::ApplicationDown, ApplicationState::Starting) => last.is_some_and(|last| {
            matches!(last.kind, ApplicationStarted | ApplicationMoved)
                && last.since_ms >= since_ms.saturating_sub(DELAY_MS)
        }),
        _ => false,
    }
}
