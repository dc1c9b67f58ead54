//! Fixtures that the tests of incidents and messages share.

use serde_json::json;

use super::IncidentList;
use litefs_py_base::engine::{ProblemKind, SafetyProblem, Status};

/// The subjects and times of the incidents that people see.
pub fn spans(list: &IncidentList) -> Vec<(&str, i64, Option<i64>)> {
    list.shown().map(|one| (one.subject.as_str(), one.since_ms, one.until_ms)).collect()
}

/// The status of n1 with these problems, in which the application web has this state.
///
/// # Panics
/// No application can have that state.
pub fn status(problems: &[(ProblemKind, &str)], state: &str) -> Status {
    let member = |id| json!({"id": id, "name": format!("n{id}"), "address": "", "role": "voter", "reachable": true});
    let web = json!({
        "name": "web", "state": state, "grants": 1, "guards": [], "standbys": [], "index": 1,
        "options": {"directory": "web", "lease_ms": 1, "proxy_protocol": false, "keep_running": false},
    });
    let status = json!({
        "cluster": "app", "id": 1, "name": "n1", "version": "", "uptime_seconds": 100, "role": "primary",
        "raft_role": "leader", "term": 1, "leader": "n1", "quorum": {"ok": true}, "applied_index": 1,
        "committed_index": 1, "serving": true, "not_ready": [], "indeterminate": [],
        "members": (1..=3).map(member).collect::<Vec<_>>(), "applications": [web],
    });
    let mut status: Status = serde_json::from_value(status).unwrap();
    for (kind, subject) in problems {
        let problem = SafetyProblem::new(*kind, subject, format!("{subject} has {kind:?}"));
        status.safety.problems.push(problem);
    }
    let worst = status.safety.problems.iter().map(|problem| problem.level).max();
    status.safety.level = worst.unwrap_or(litefs_py_base::engine::SafetyLevel::Safe);
    for member in &mut status.members {
        member.reachable = !problems.contains(&(ProblemKind::MemberLost, &member.name));
    }
    status
}
