//! Turns the changes of supervised applications in the Raft log into *incidents*, the items of the cluster's history:
//! starts, moves, stops, outages, failovers and releases.
//!
//! The log says only what holds now. The cluster gives one node a *grant*, the right to run an application, which has a
//! serial number (its *epoch*) and a lease that the node must renew. The processes that run under it are an *instance*,
//! which reports when it is ready to serve. A *release* is an addition, update, rollback or restore of the application.
//!
//! For each log entry that it applies, every node calls [`InstanceTracker::apply`] with the applications before and
//! after. Whether a new grant is a start, a move or a failover depends on how the previous one ended, so the tracker
//! remembers that. Each incident carries the entry's index, by which the nodes' copies are merged later.
//!
//! An outage stays open until [`end_outages`] sees the application run again. All other incidents here are momentary.
//! The level of an incident is `Safe` if it is part of planned work, and `AtRisk` if the operator should look at it.

use std::collections::BTreeMap;

use super::planned::planned_stop;
use super::{IncidentEntry, IncidentList};
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{ProblemKind, SafetyLevel, Status};
use litefs_py_base::releases::{OperationPhase, Release, ReleaseKind, ReleaseOutcome};
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Grant};

/// How much later than its lease a grant may expire, because a new leader restarts the lease's timer.
const EXPIRY_DELAY_MS: i64 = 10_000;

/// Remembers for each application what happened to its last instance, which the log does not keep.
#[derive(Default)]
pub struct InstanceTracker {
    /// The key is the name of the application.
    last: BTreeMap<String, LastInstance>,
}

/// What happened to the last instance of an application.
enum LastInstance {
    /// The instance was ready, and is not any more, since this outage began. An orderly stop begins in the same way, so
    /// the outage is shown only if the same instance becomes ready again.
    Unready(Box<IncidentEntry>),
    /// A release has stopped the instance. The next start is part of that release.
    Replaced,
    /// The instance on this node has given up its grant in an orderly way.
    Stopped(NodeId),
    /// The instance has failed, or its grant has expired.
    Failed { node: NodeId, why: String, level: SafetyLevel },
}

/// The log entry that this node is applying, and what the node knows at that time. Its methods build the incidents.
pub struct ApplyContext<'a> {
    /// The index of the log entry.
    pub index: u64,
    pub now_ms: i64,
    /// This node's name.
    pub name: &'a str,
    /// Looks up the name of a member.
    pub name_of: &'a dyn Fn(NodeId) -> String,
    /// When this node last knew that an application was running on its machine.
    pub active_ms: Option<i64>,
}

impl ApplyContext<'_> {
    /// Builds a momentary incident whose text is the application's name followed by `what`.
    fn incident(&self, kind: IncidentKind, application: &str, what: &str) -> Incident {
        let text = format!("{application} {what}");
        Incident::new(kind, application, &text, self.now_ms, self.name).momentary()
    }

    /// Tags an incident with the index of the log entry.
    fn to_entry(&self, incident: Incident) -> IncidentEntry {
        IncidentEntry { index: Some(self.index), ..incident.into() }
    }

    /// Builds the open incident of an application that has been down since `since_ms`.
    fn outage(&self, application: &str, what: &str, level: SafetyLevel, since_ms: i64) -> Incident {
        let incident = self.incident(IncidentKind::ApplicationLost, application, what);
        Incident { level, since_ms, until_ms: None, ..incident }
    }

    /// Rates the loss of the instance on `node`. It is `Safe` while that node, or this one, is stopped on purpose.
    /// (When a whole cluster shuts down, the last node has no quorum to which it could release its grants.)
    fn level_of_loss(&self, node: &str, list: &IncidentList) -> SafetyLevel {
        let is_stopped = |node| planned_stop(node, list, self.now_ms).is_some();
        // A recorded loss of the node overrules this node's own stop: had it been down then, it would have recorded none.
        let is_lost =
            list.find_open(IncidentKind::Problem(ProblemKind::MemberLost), node).is_some();
        if !is_lost && (is_stopped(node) || is_stopped(self.name)) {
            SafetyLevel::Safe
        } else {
            SafetyLevel::AtRisk
        }
    }

    /// Estimates when the instance on `node` last ran, after its grant has expired. That is the start of the last lease,
    /// or the earlier time at which the node went away, but not before the application's previous incident.
    fn last_running_ms(
        &self,
        application: &str,
        node: &str,
        lease_ms: u64,
        list: &IncidentList,
    ) -> i64 {
        let renewed_ms = self.now_ms.saturating_sub_unsigned(lease_ms);
        let absences = list.incidents().filter(|one| {
            use IncidentKind::{MemberStopped, Problem};
            matches!(one.kind, MemberStopped | Problem(ProblemKind::MemberLost))
                && one.subject == node
                && one.until_ms.is_none_or(|ms| ms > renewed_ms - EXPIRY_DELAY_MS)
        });
        let own_ms = if node == self.name { self.active_ms } else { None };
        let earliest_ms = absences.map(|one| one.since_ms).chain(own_ms).fold(renewed_ms, i64::min);
        // A faster node's incident for this log entry, or for a later one, may have arrived already, and must not count.
        let is_earlier =
            |entry: &&IncidentEntry| entry.index.is_some_and(|index| index < self.index);
        let changes = list.entries().iter().filter(is_earlier);
        let changes = changes.map(|entry| &entry.incident).filter(|one| one.subject == application);
        changes.map(|one| one.since_ms).fold(earliest_ms, i64::max).min(self.now_ms)
    }

    /// Builds a momentary incident of a failure, with advice for the operator.
    fn failover(&self, application: &str, what: &str, level: SafetyLevel) -> Incident {
        let next_step = format!("find the cause with litefs-py app logs {application}");
        let incident = self.incident(IncidentKind::Failover, application, what);
        Incident { level, next_step: Some(next_step), ..incident }
    }

    /// Describes a change of an application that runs on every machine at once: the first failure on a machine, or a new
    /// active machine (the one with the floating address). Returns `None` for any other change.
    fn describe_every_machine(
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
        if before.holder().is_some() {
            return None;
        }
        let active = after.holder()?;
        let what = format!("has {} as its active machine", (self.name_of)(active));
        Some(self.incident(IncidentKind::ApplicationMoved, name, &what))
    }

    /// Builds the incident of a release that has ended, or returns `None` if it needs none.
    fn release(&self, application: &str, release: &Release) -> Option<Incident> {
        let Release { number, kind, outcome, failure, .. } = release;
        let why = failure.as_ref().map_or_default(|why| format!(": {why}"));
        let what = format!("release {number} ({}): {}{why}", kind.as_str(), outcome.label());
        let incident = self.incident(IncidentKind::Release, application, &what);
        let next_step =
            format!("read litefs-py app history {application} and app logs {application}");
        match (kind, outcome) {
            // This release only stands for what was running already when the history began.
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

impl InstanceTracker {
    /// Returns the new or revised incidents that follow from one log entry. `list` is the history so far.
    pub fn apply(
        &mut self,
        (before, after): (&Applications, &Applications),
        context: &ApplyContext<'_>,
        list: &IncidentList,
    ) -> Vec<IncidentEntry> {
        self.last.retain(|name, _| after.get(name).is_some());
        let mut revised = Vec::new();
        let changed = after.all().filter_map(|(name, now)| {
            let earlier = before.get(name).filter(|earlier| earlier.index != now.index);
            // A release is one incident, with its stops, starts and failures.
            let is_in_release =
                before.operation(name).is_some_and(|it| it.phase != OperationPhase::Preparing);
            let change = if is_in_release {
                if now.is_granted() {
                    self.last.remove(name);
                } else {
                    self.last.insert(name.to_owned(), LastInstance::Replaced);
                }
                None
            } else {
                earlier.and_then(|it| {
                    self.describe_change(name, (it, now), context, list, &mut revised)
                })
            };
            let known = last_release(before, name).map(|release| release.number);
            let ended = last_release(after, name)
                .filter(|release| known.is_none_or(|number| release.number > number));
            ended.and_then(|release| context.release(name, release)).or(change)
        });
        let changed: Vec<_> = changed.map(|incident| context.to_entry(incident)).collect();
        [changed, revised].concat()
    }

    /// Returns the incident for a change of one application outside of a release. Outages of an instance that is not
    /// ready are added to `outages` when they begin or are revised. Those marked `is_brief` are hidden from the history.
    fn describe_change(
        &mut self,
        name: &str,
        (before, after): (&Application, &Application),
        context: &ApplyContext<'_>,
        list: &IncidentList,
        outages: &mut Vec<IncidentEntry>,
    ) -> Option<Incident> {
        if before.goal != Goal::Stop && after.goal == Goal::Stop {
            self.last.remove(name);
            return Some(context.incident(
                IncidentKind::ApplicationStopped,
                name,
                "was stopped by an operator",
            ));
        }
        if after.instances.is_some() {
            return context.describe_every_machine(name, before, after);
        }
        match (before.grant, after.grant) {
            // The same instance goes on, and only its readiness may have changed.
            (Some(old), Some(new)) if old.epoch == new.epoch => {
                let node = (context.name_of)(new.node);
                if old.is_ready && !new.is_ready {
                    let level = context.level_of_loss(&node, list);
                    let what = format!("stopped serving on {node}");
                    let outage =
                        context.to_entry(context.outage(name, &what, level, context.now_ms));
                    outages.push(IncidentEntry { is_brief: true, ..outage.clone() });
                    self.last.insert(name.to_owned(), LastInstance::Unready(Box::new(outage)));
                }
                if old.is_ready || !new.is_ready {
                    return None;
                }
                // It is ready again, so its outage is shown after all.
                let LastInstance::Unready(outage) = self.last.remove(name)? else { return None };
                let level = outage.incident.level;
                outages.push(*outage);
                Some(context.failover(name, &format!("restarted on {node}"), level))
            }
            (_, Some(new)) => self.describe_new_grant(name, new, context),
            // The grant has ended, although the application is meant to run.
            (Some(old), None) if after.goal != Goal::Stop => {
                let mut unready_ms = context.now_ms;
                if let Some(LastInstance::Unready(outage)) = self.last.remove(name) {
                    unready_ms = outage.incident.since_ms;
                    outages.push(IncidentEntry {
                        is_brief: true,
                        ..with_end(&outage, context.now_ms)
                    });
                }
                let outage =
                    self.describe_ended_grant(name, old.node, (before, after), context, list)?;
                Some(Incident { since_ms: outage.since_ms.min(unready_ms), ..outage })
            }
            (_, None) => None,
        }
    }

    /// Describes a new grant as a start, a move, a failover or a restart, depending on how the last instance ended.
    fn describe_new_grant(
        &mut self,
        name: &str,
        Grant { node, .. }: Grant,
        context: &ApplyContext<'_>,
    ) -> Option<Incident> {
        let to = (context.name_of)(node);
        Some(match self.last.remove(name) {
            Some(LastInstance::Replaced) => return None,
            Some(LastInstance::Stopped(from)) if from != node => {
                let what = format!("moved from {} to {to}", (context.name_of)(from));
                context.incident(IncidentKind::ApplicationMoved, name, &what)
            }
            Some(LastInstance::Failed { node: from, why, level }) if from != node => {
                let what = format!("failed over from {} to {to}: {why}", (context.name_of)(from));
                context.failover(name, &what, level)
            }
            Some(LastInstance::Failed { why, level, .. }) => {
                context.failover(name, &format!("started again on {to}: {why}"), level)
            }
            _ => context.incident(
                IncidentKind::ApplicationStarted,
                name,
                &format!("started on {to}"),
            ),
        })
    }

    /// Remembers how the grant of `node` has ended, and returns the outage unless that was an orderly stop.
    fn describe_ended_grant(
        &mut self,
        name: &str,
        node: NodeId,
        (before, after): (&Application, &Application),
        context: &ApplyContext<'_>,
        list: &IncidentList,
    ) -> Option<Incident> {
        let from = (context.name_of)(node);
        let has_failed = after.failures_on(node) > before.failures_on(node);
        let failure = if has_failed { after.last_failure.as_ref() } else { None };
        let (why, level, since_ms) = if let Some((_, why)) = failure {
            (why.clone(), SafetyLevel::AtRisk, context.now_ms)
        } else if after.is_fenced(node) {
            // The grant has expired without a word from the node.
            let since_ms = context.last_running_ms(name, &from, after.options.lease_ms, list);
            (
                format!("{from} did not renew its grant"),
                context.level_of_loss(&from, list),
                since_ms,
            )
        } else {
            self.last.insert(name.to_owned(), LastInstance::Stopped(node));
            return None;
        };
        let what = format!("went down on {from}: {why}");
        self.last.insert(name.to_owned(), LastInstance::Failed { node, why, level });
        Some(context.outage(name, &what, level, since_ms))
    }
}

/// Returns a copy of the entry that ends now, and at least 1 ms after its start, so that it is not taken for momentary.
fn with_end(entry: &IncidentEntry, now_ms: i64) -> IncidentEntry {
    let until_ms = Some(now_ms.max(entry.incident.since_ms.saturating_add(1)));
    IncidentEntry { incident: Incident { until_ms, ..entry.incident.clone() }, ..entry.clone() }
}

/// Ends the outage of each application that runs again, or is no longer meant to.
pub fn end_outages(list: &mut IncidentList, status: &Status, now_ms: i64) {
    let is_over = |IncidentEntry { incident, index, .. }: &&IncidentEntry| {
        let application = status.applications.iter().find(|one| one.name == incident.subject);
        incident.kind == IncidentKind::ApplicationLost
            && incident.is_open()
            // The status may be older than the incident, and counts only if it is from a later log entry.
            && application.is_none_or(|one| {
                index.is_none_or(|index| one.index > index)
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
        let on = |name, active_ms| ApplyContext {
            index: 21,
            now_ms: 60_000,
            name,
            name_of: &name_of,
            active_ms,
        };
        let mut list = IncidentList::default();
        for (node, since_ms) in [(on("n2", None), 55_000), (on("n1", Some(1000)), 1000)] {
            assert_eq!(node.last_running_ms("shop", "n1", 5000, &list), since_ms);
            list.merge([node.to_entry(node.outage(
                "shop",
                "went down",
                SafetyLevel::AtRisk,
                since_ms,
            ))]);
        }
    }
}
