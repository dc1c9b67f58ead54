//! Turns the changes of the applications in the log into incidents: starts, moves, stops, failovers and releases.

use std::collections::BTreeMap;

use super::planned::planned_stop;
use super::{Entry, List};
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyLevel, Status};
use litefs_py_base::releases::{OperationPhase, Release, ReleaseKind, ReleaseOutcome};
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Grant};

/// How much later than its lease a grant may expire. A new leader begins the lease anew.
const EXPIRY_DELAY_MS: i64 = 10_000;

/// What the log no longer says about the last instance of each application.
#[derive(Default)]
pub struct Instances(BTreeMap<String, Last>);

enum Last {
    /// It has been ready, and is not now. That is also how an orderly stop of its guard begins, so people see this outage
    /// only if the same instance comes back.
    Unready(Box<Entry>),
    /// A release or a restore has stopped it. The next start belongs to that.
    Replaced,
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
    /// When this node last knew that an application was running on its machine.
    pub active_ms: Option<i64>,
}

impl Applying<'_> {
    fn incident(&self, kind: IncidentKind, application: &str, what: &str) -> Incident {
        let text = format!("{application} {what}");
        Incident::new(kind, application, &text, self.now_ms, self.name).momentary()
    }

    fn note(&self, incident: Incident) -> Entry {
        Entry { index: Some(self.index), ..incident.into() }
    }

    /// An instance has ended at this time.
    fn outage(&self, application: &str, what: &str, level: SafetyLevel, since_ms: i64) -> Incident {
        let incident = self.incident(IncidentKind::ApplicationLost, application, what);
        Incident { level, since_ms, until_ms: None, ..incident }
    }

    /// The loss of an instance is no reason to worry while its machine is stopped on purpose. The last node of a cluster
    /// that is shut down has no quorum to which it could release its grants.
    fn level_of_loss(&self, node: &str, list: &List) -> SafetyLevel {
        let is_stopped = |node| planned_stop(node, list, self.now_ms).is_some();
        // This node has missed that stop if it was down itself, and then has not noted a loss either.
        let is_lost = list.open(IncidentKind::Problem(ProblemKind::MemberLost), node).is_some();
        if !is_lost && (is_stopped(node) || is_stopped(self.name)) {
            SafetyLevel::Safe
        } else {
            SafetyLevel::AtRisk
        }
    }

    /// When the instance on a node that has not renewed its grant was last known to run.
    fn last_running_ms(&self, application: &str, node: &str, lease_ms: u64, list: &List) -> i64 {
        let renewed_ms = self.now_ms.saturating_sub_unsigned(lease_ms);
        let absences = list.incidents().filter(|one| {
            use IncidentKind::{MemberStopped, Problem};
            matches!(one.kind, MemberStopped | Problem(ProblemKind::MemberLost))
                && one.subject == node
                && one.until_ms.is_none_or(|ms| ms > renewed_ms - EXPIRY_DELAY_MS)
        });
        let own_ms = self.active_ms.filter(|_| node == self.name);
        let earliest_ms = absences.map(|one| one.since_ms).chain(own_ms).fold(renewed_ms, i64::min);
        // Another node's note of this entry, or of a later one, may have arrived already.
        let is_earlier = |entry: &&Entry| entry.index.is_some_and(|index| index < self.index);
        let changes = list.entries().iter().filter(is_earlier);
        let changes = changes.map(|entry| &entry.incident).filter(|one| one.subject == application);
        changes.map(|one| one.since_ms).fold(earliest_ms, i64::max).min(self.now_ms)
    }

    fn failover(&self, application: &str, what: &str, level: SafetyLevel) -> Incident {
        let next_step = format!("find the cause with litefs-py app logs {application}");
        let incident = self.incident(IncidentKind::Failover, application, what);
        Incident { level, next_step: Some(next_step), ..incident }
    }

    /// The incident of an application that runs on every machine: the first failure on a machine, or a new active machine.
    fn of_instances(
        &self,
        name: &str,
        before: &Application,
        after: &Application,
    ) -> Option<Incident> {
        let is_first = |(node, _): &&(NodeId, String)| before.failures_on(*node) == 0;
        if let Some((node, why)) = after.last_failure.as_ref().filter(is_first)
            && after.failures_on(*node) > 0
        {
            let what = format!("failed on {}: {why}", (self.name_of)(*node));
            return Some(self.failover(name, &what, SafetyLevel::AtRisk));
        }
        let active = after.holder().filter(|_| before.holder().is_none())?;
        let what = format!("has {} as its active machine", (self.name_of)(active));
        Some(self.incident(IncidentKind::ApplicationMoved, name, &what))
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
            // The restore has an incident of its own.
            (ReleaseKind::Restore, _) => None,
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
        let mut revised = Vec::new();
        let changed = after.all().filter_map(|(name, now)| {
            let earlier = before.get(name).filter(|earlier| earlier.index != now.index);
            // A release is one incident, with its stops, starts and failures.
            let change =
                if before.operation(name).is_some_and(|it| it.phase != OperationPhase::Preparing) {
                    if now.is_granted() {
                        self.0.remove(name);
                    } else {
                        self.0.insert(name.to_owned(), Last::Replaced);
                    }
                    None
                } else {
                    earlier.and_then(|it| self.describe(name, (it, now), entry, list, &mut revised))
                };
            let known = last_release(before, name).map(|release| release.number);
            let ended = last_release(after, name).filter(|release| Some(release.number) > known);
            ended.and_then(|release| entry.release(name, release)).or(change)
        });
        let changed: Vec<_> = changed.map(|incident| entry.note(incident)).collect();
        [changed, revised].concat()
    }

    /// Returns the incident of this entry, and adds to `outages` what has changed about an instance that is not ready.
    fn describe(
        &mut self,
        name: &str,
        (before, after): (&Application, &Application),
        entry: &Applying<'_>,
        list: &List,
        outages: &mut Vec<Entry>,
    ) -> Option<Incident> {
        if before.goal != Goal::Stop && after.goal == Goal::Stop {
            self.0.remove(name);
            return Some(entry.incident(
                IncidentKind::ApplicationStopped,
                name,
                "was stopped by an operator",
            ));
        }
        if after.instances.is_some() {
            return entry.of_instances(name, before, after);
        }
        match (before.grant, after.grant) {
            (Some(old), Some(new)) if old.epoch == new.epoch => {
                let node = (entry.name_of)(new.node);
                if old.is_ready && !new.is_ready {
                    let level = entry.level_of_loss(&node, list);
                    let what = format!("stopped serving on {node}");
                    let outage = entry.note(entry.outage(name, &what, level, entry.now_ms));
                    outages.push(Entry { is_brief: true, ..outage.clone() });
                    self.0.insert(name.to_owned(), Last::Unready(Box::new(outage)));
                }
                if old.is_ready || !new.is_ready {
                    return None;
                }
                let Last::Unready(outage) = self.0.remove(name)? else { return None };
                let level = outage.incident.level;
                outages.push(*outage);
                Some(entry.failover(name, &format!("restarted on {node}"), level))
            }
            (_, Some(new)) => self.begun(name, new, entry),
            (Some(old), None) if after.goal != Goal::Stop => {
                let mut unready_ms = entry.now_ms;
                if let Some(Last::Unready(outage)) = self.0.remove(name) {
                    unready_ms = outage.incident.since_ms;
                    outages.push(Entry { is_brief: true, ..with_end(&outage, entry.now_ms) });
                }
                let outage = self.ended(name, old.node, (before, after), entry, list)?;
                Some(Incident { since_ms: outage.since_ms.min(unready_ms), ..outage })
            }
            (_, None) => None,
        }
    }

    fn begun(
        &mut self,
        name: &str,
        Grant { node, .. }: Grant,
        entry: &Applying<'_>,
    ) -> Option<Incident> {
        let to = (entry.name_of)(node);
        Some(match self.0.remove(name) {
            Some(Last::Replaced) => return None,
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
        })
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
        let (why, level, since_ms) = if let Some((_, why)) = failure {
            (why.clone(), SafetyLevel::AtRisk, entry.now_ms)
        } else if after.is_fenced(node) {
            let since_ms = entry.last_running_ms(name, &from, after.options.lease_ms, list);
            (format!("{from} did not renew its grant"), entry.level_of_loss(&from, list), since_ms)
        } else {
            self.0.insert(name.to_owned(), Last::Stopped(node));
            return None;
        };
        let what = format!("went down on {from}: {why}");
        self.0.insert(name.to_owned(), Last::Failed { node, why, level });
        Some(entry.outage(name, &what, level, since_ms))
    }
}

fn with_end(entry: &Entry, now_ms: i64) -> Entry {
    let until_ms = Some(now_ms.max(entry.incident.since_ms.saturating_add(1)));
    Entry { incident: Incident { until_ms, ..entry.incident.clone() }, ..entry.clone() }
}

/// Ends the outage of each application that runs again, or is no longer meant to.
pub fn end_outages(list: &mut List, status: &Status, now_ms: i64) {
    let is_over = |Entry { incident, index, .. }: &&Entry| {
        let application = status.applications.iter().find(|one| one.name == incident.subject);
        incident.kind == IncidentKind::ApplicationLost
            && incident.is_open()
            // The status may be older than the incident.
            && application.is_none_or(|one| {
                Some(one.index) > *index
                    && matches!(one.state, ApplicationState::Running | ApplicationState::Stopped)
            })
    };
    let ended: Vec<_> =
        list.entries().iter().filter(is_over).map(|it| with_end(it, now_ms)).collect();
    if !ended.is_empty() {
        list.merge(ended);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_faster_node_does_not_make_an_outage_begin_later() {
        let name_of = |_| String::new();
        let on = |name, active_ms| Applying {
            index: 21,
            now_ms: 60_000,
            name,
            name_of: &name_of,
            active_ms,
        };
        let mut list = List::default();
        for (node, since_ms) in [(on("n2", None), 55_000), (on("n1", Some(1000)), 1000)] {
            assert_eq!(node.last_running_ms("shop", "n1", 5000, &list), since_ms);
            list.merge([node.note(node.outage(
                "shop",
                "went down",
                SafetyLevel::AtRisk,
                since_ms,
            ))]);
        }
    }
}
