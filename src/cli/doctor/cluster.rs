//! Shows what a running node knows: the cluster's problems, its backup, and the delays of the other members.

use crate::views::milliseconds;
use litefs_py_base::engine::{MemberStatus, ProblemKind, SafetyLevel, SafetyProblem, Status};
use litefs_py_base::report::doctor::{Check, State};

/// The default timers are tested up to this round trip.
const ROUND_TRIP_MAX_MS: u64 = 300;

/// A check for each problem, and for each backup target that has none. The checks of this machine show its own set-up.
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

/// A problem is WRONG if it keeps `node` from running as it is configured.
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

/// What the running node has measured of another member, or what that has reported.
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
