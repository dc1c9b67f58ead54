//! Extracts problems and notes for this node's health from the last reports of its *guards*, the processes that
//! supervise the applications on this machine.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use super::{Guards, LocalGuard};
use litefs_py_base::applications::GuardFindings;
use litefs_py_base::engine::{ProblemKind, SafetyProblem};

/// The warnings of a guard that has been silent for longer are out of date.
const WARNING_AGE_MAX: Duration = Duration::from_secs(10);

impl Guards {
    /// The problems that the guards have recently reported. Each text begins with the name of its application and a
    /// colon.
    pub fn problems(&self) -> Vec<SafetyProblem> {
        let guards = self.by_name.lock();
        let node = &self.context.config.node.name;
        let mut problems = Vec::new();
        for (name, LocalGuard { reported_at, last_report, .. }) in &*guards {
            if reported_at.elapsed() >= WARNING_AGE_MAX {
                continue;
            }
            let mut add = |kind, what: String| {
                problems.push(SafetyProblem::new(kind, name, format!("{name}: {what}")));
            };
            for why in &last_report.gaps {
                add(
                    ProblemKind::ApplicationUnprotected,
                    format!("it is not protected on {node}: {why}"),
                );
            }
            if let Some(why) = &last_report.obstacle {
                add(ProblemKind::NoStandby, format!("{node} is no standby: {why}"));
            }
            if let Some(why) =
                last_report.findings.as_ref().and_then(|findings| findings.trouble.as_ref())
            {
                add(
                    ProblemKind::ApplicationUnhealthy,
                    format!("it is not fully working on {node}: {why}"),
                );
            }
        }
        problems.sort_by(|one, other| one.text.cmp(&other.text));
        problems
    }

    /// What the guards have recently found out about their applications, by name, with this node's own notes added.
    pub fn findings(&self) -> BTreeMap<String, GuardFindings> {
        let guards = self.by_name.lock();
        let recent =
            guards.iter().filter(|(_, guard)| guard.reported_at.elapsed() < WARNING_AGE_MAX);
        let findings = |(name, guard): (&String, &LocalGuard)| {
            let mut findings = guard.last_report.findings.clone()?;
            findings
                .notes
                .extend(guard.commit_wait.note(Instant::now(), guard.last_report.commits_behind));
            // The guard may have the same note already, for the clients that it forwards itself.
            let dropped =
                guard.dropped_clients.note().filter(|note| !findings.notes.contains(note));
            findings.notes.extend(dropped);
            Some((name.clone(), findings))
        };
        recent.filter_map(findings).collect()
    }
}
