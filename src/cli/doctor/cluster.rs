//! The checks of `litefs-py doctor` that need a running node: the cluster's problems, its backup, the delays of the other
//! members, and whether anybody would be notified of a problem.

use crate::views::milliseconds;
use litefs_py_base::engine::{
    MemberStatus, ProblemKind, Safety, SafetyLevel, SafetyProblem, Status,
};
use litefs_py_base::report::doctor::{Check, State};
use litefs_py_config::Config;

/// The default timers are tested up to this round trip.
const ROUND_TRIP_MAX_MS: u64 = 300;

/// Returns a check for each problem, each backup target without one, and each member's latency. Problems with this
/// machine's own set-up are left out, because the other checks show those.
pub fn inspect(status: &Status) -> Vec<Check> {
    let Status { name, safety, backups, members, .. } = status;
    let is_own_setup =
        |it: &&SafetyProblem| it.kind == ProblemKind::SetupBroken && it.subject == *name;
    let problems = safety.problems.iter().filter(|it| !is_own_setup(it));
    let working =
        backups.iter().filter(|target| safety.problems.iter().all(|it| it.subject != target.url));
    problems
        .map(|problem| check(problem, name))
        .chain(working.map(|target| Check::fine("backup", format!("{} works", target.url))))
        .chain(members.iter().filter_map(latency))
        .collect()
}

/// Converts a problem to a check. It is WRONG if it keeps `node` from running as it is configured, and else a warning.
pub fn check(problem: &SafetyProblem, node: &str) -> Check {
    let SafetyProblem { kind, level, subject, text, next_step, is_planned, .. } = problem;
    let (name, is_wrong) = match kind {
        ProblemKind::BackupFailing | ProblemKind::TestRestoreFailed => ("backup", !is_planned),
        ProblemKind::ProgramsUnseen if subject == node => ("programs", true),
        ProblemKind::CertificateExpiring => ("problem", *level == SafetyLevel::Failing),
        ProblemKind::SettingsDiffer | ProblemKind::BackupSettingsDiffer => ("settings", false),
        ProblemKind::NotifyFailing => ("notify", false),
        _ => ("problem", false),
    };
    let state = if is_wrong { State::Wrong } else { State::Warning };
    Check { state, ..Check::warning(name, text, next_step) }
}

/// Checks the round trip to another member, and shows its disk's sync time. Returns `None` unless both are known.
fn latency(member: &MemberStatus) -> Option<Check> {
    let name = "latency";
    let round_trip_ms = member.round_trip_ms?;
    let [round_trip, sync] = [round_trip_ms, member.disk.as_ref()?.sync_ms].map(milliseconds);
    let found = format!("{}: a round trip takes {round_trip}, and a sync {sync}", member.name);
    if round_trip_ms <= ROUND_TRIP_MAX_MS {
        return Some(Check::fine(name, found));
    }
    let advice = "a commit that needs this member takes at least as long; if the delay lasts, raise --lease of the applications";
    Some(Check::warning(name, found, advice))
}

/// Checks that alerts have a receiver, and that an outside monitor gets a heartbeat, whose absence shows a total outage.
pub fn inspect_notifications(config: &Config, safety: &Safety) -> Vec<Check> {
    let mut checks = Vec::new();
    let receivers =
        config.notify.iter().filter_map(|receiver| Some(receiver.channel()?.to_string()));
    let receivers: Vec<_> = receivers.collect();
    if receivers.is_empty() {
        checks.push(Check::warning(
            "notify",
            "nobody would be told of a problem",
            "name a receiver with litefs-py config set notify URL",
        ));
        return checks;
    }
    if safety.problems.iter().all(|problem| problem.kind != ProblemKind::NotifyFailing) {
        checks.push(Check::fine("notify", format!("messages go to {}", receivers.join(" and "))));
    }
    checks.push(match &config.heartbeat {
        Some(url) if safety.problems.iter().any(|problem| !problem.is_planned) => Check::warning(
            "heartbeat",
            format!("{url} is not called, because the cluster is not safe"),
            "solve the problems that are listed here; a monitor may raise no alarm before its first call",
        ),
        Some(url) => Check::fine("heartbeat", format!("{url} is called while all is safe")),
        None => Check::warning(
            "heartbeat",
            "nobody would be told if all machines were down",
            "have an outside service expect calls, with litefs-py config set heartbeat URL",
        ),
    });
    checks
}
