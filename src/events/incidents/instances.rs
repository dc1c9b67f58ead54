//! Turns the changes of the applications in the log into incidents: starts, moves, stops, failovers and releases.

use std::collections::BTreeMap;

use super::planned::excuses_absence;
use super::{Entry, List};
use litefs_py_base::NodeId;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::SafetyLevel;
use litefs_py_base::releases::{OperationPhase, Release, ReleaseKind, ReleaseOutcome};
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Grant};

/// What the log no longer says about the last instance of each application.
#[derive(Default)]
pub struct Instances(BTreeMap<String, Last>);

enum Last {
    /// It has been ready, and is not now.
    Unready,
    Stopped(NodeId),
    Failed {
        node: NodeId,
        why: String,
        level: SafetyLevel,
    },
}

/// An entry of the log, as this node applies it.
pub struct Applying<'a> {
    pub index: u64,
    pub now_ms: i64,
    /// This node's name.
    pub name: &'a str,
    pub name_of: &'a dyn Fn(NodeId) -> String,
}

impl Applying<'_> {
    fn incident(&self, kind: IncidentKind, application: &str, what: &str) -> Incident {
        let text = format!("{application} {what}");
        Incident::new(kind, application, &text, self.now_ms, self.name).momentary()
    }

    fn failover(&self, application: &str, what: &str, level: SafetyLevel) -> Incident {
        let next_step = format!("find the cause with litefs-py app logs {application}");
        let incident = self.incident(IncidentKind::Failover, application, what);
        Incident { level, next_step: Some(next_step), ..incident }
    }

    fn release(&self, application: &str, release: &Release) -> Option<Incident> {
        let Release { number, kind, outcome, failure, .. } = release;
        let why = failure.as_ref().map_or_default(|why| format!(": {why}"));
        let what = format!("release {number} ({}): {}{why}", kind.word(), outcome.words());
        let incident = self.incident(IncidentKind::Release, application, &what);
        let next_step =
            format!("read litefs-py app history {application} and app logs {application}");
        match (kind, outcome) {
            (ReleaseKind::Found, _) => None,
            (_, ReleaseOutcome::Failed | ReleaseOutcome::TakenBack) => Some(Incident {
                level: SafetyLevel::AtRisk,
                next_step: Some(next_step),
                ..incident
            }),
            _ => Some(incident),
        }
    }
}

fn last_release<'a>(all: &'a Applications, name: &str) -> Option<&'a Release> {
    all.history(name)?.releases.last()
}

impl Instances {
    /// Returns the incidents of one entry of the log.
    pub fn apply(
        &mut self,
        (before, after): (&Applications, &Applications),
        entry: &Applying<'_>,
        list: &List,
    ) -> Vec<Entry> {
        self.0.retain(|name, _| after.get(name).is_some());
        let changed = after.all().filter_map(|(name, now)| {
            let earlier = before.get(name).filter(|earlier| earlier.index != now.index);
            let change = earlier.and_then(|it| self.describe(name, (it, now), entry, list));
            // What fails during a release is told as that release's outcome, and the next start is no failover.
            if before.operation(name).is_some_and(|it| it.phase != OperationPhase::Preparing) {
                self.0.remove(name);
            }
            let known = last_release(before, name).map(|release| release.number);
            let ended = last_release(after, name).filter(|release| Some(release.number) > known);
            ended.and_then(|release| entry.release(name, release)).or(change)
        });
        changed.map(|incident| Entry { index: Some(entry.index), ..incident.into() }).collect()
    }

    fn describe(
        &mut self,
        name: &str,
        (before, after): (&Application, &Application),
        entry: &Applying<'_>,
        list: &List,
    ) -> Option<Incident> {
        if before.goal != Goal::Stop && after.goal == Goal::Stop {
            self.0.remove(name);
            return Some(entry.incident(
                IncidentKind::ApplicationStopped,
                name,
                "was stopped by an operator",
            ));
        }
        match (before.grant, after.grant) {
            (Some(old), Some(new)) if old.epoch == new.epoch => {
                if old.is_ready && !new.is_ready {
                    self.0.insert(name.to_owned(), Last::Unready);
                }
                let has_recovered = new.is_ready && !old.is_ready && self.0.remove(name).is_some();
                let what = format!("restarted on {}", (entry.name_of)(new.node));
                has_recovered.then(|| entry.failover(name, &what, SafetyLevel::AtRisk))
            }
            (_, Some(new)) => Some(self.begun(name, new, entry)),
            (Some(old), None) if after.goal != Goal::Stop => {
                self.ended(name, old.node, (before, after), entry, list)
            }
            (_, None) => None,
        }
    }

    fn begun(&mut self, name: &str, Grant { node, .. }: Grant, entry: &Applying<'_>) -> Incident {
        let to = (entry.name_of)(node);
        match self.0.remove(name) {
            Some(Last::Stopped(from)) if from != node => {
                let what = format!("moved from {} to {to}", (entry.name_of)(from));
                entry.incident(IncidentKind::ApplicationMoved, name, &what)
            }
            Some(Last::Failed { node: from, why, level }) if from != node => {
                let what = format!("failed over from {} to {to}: {why}", (entry.name_of)(from));
                entry.failover(name, &what, level)
            }
            Some(Last::Failed { why, level, .. }) => {
                entry.failover(name, &format!("started again on {to}: {why}"), level)
            }
            _ => {
                entry.incident(IncidentKind::ApplicationStarted, name, &format!("started on {to}"))
            }
        }
    }

    fn ended(
        &mut self,
        name: &str,
        node: NodeId,
        (before, after): (&Application, &Application),
        entry: &Applying<'_>,
        list: &List,
    ) -> Option<Incident> {
        let from = (entry.name_of)(node);
        let failure = after
            .last_failure
            .as_ref()
            .filter(|_| after.failures_on(node) > before.failures_on(node));
        let (why, level) = if let Some((_, why)) = failure {
            (why.clone(), SafetyLevel::AtRisk)
        } else if after.is_fenced(node) {
            // The last node of a cluster that is shut down has no quorum to which it could release its grants.
            let is_planned = excuses_absence(&from, list, entry.now_ms);
            let level = if is_planned { SafetyLevel::Safe } else { SafetyLevel::AtRisk };
            (format!("{from} did not renew its grant"), level)
        } else {
            self.0.insert(name.to_owned(), Last::Stopped(node));
            return None;
        };
        let what = format!("went down on {from}: {why}");
        self.0.insert(name.to_owned(), Last::Failed { node, why, level });
        Some(entry.incident(IncidentKind::ApplicationLost, name, &what))
    }
}
