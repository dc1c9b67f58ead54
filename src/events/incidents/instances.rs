//! Turns the changes of supervised applications in the Raft log into *incidents*, the items of the cluster's history:
//! starts, moves, stops, outages, failovers and releases.
//!
//! An application runs on the node that has its *grant*, the cluster's permission to run it. The node must keep
//! renewing the grant, or it expires. The processes that run under one grant are an *instance*, which reports when it
//! is ready to serve. The log has only the present grant, and does not say why it has changed.
//!
//! So for each log entry, every node calls [`InstanceTracker::apply`] with the applications before and after, and the
//! tracker remembers how each last instance ended. A failover, for example, is recorded like this:
//!
//! 1. The grant of n1 expires. `describe_ended_grant` opens the outage "shop went down on n1", and notes the failure.
//! 2. n2 gets a grant. `describe_new_grant` finds that note, and records "shop failed over from n1 to n2". After an
//!    orderly stop, the same entry would be recorded as a move.
//! 3. [`end_outages`] sees in the node's status that the application runs again, and ends the outage.
//!
//! Only outages last. All other incidents here are momentary. A *release* (an addition, update, rollback or restore of
//! the application) is one incident, and the stops and starts within it are not recorded. The level of an incident is
//! `Safe` if it is part of planned work, and `AtRisk` if the operator should look at it. Each incident carries the
//! index of its log entry, by which the nodes' copies are merged later.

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
    /// The instance still has its grant, but has stopped being ready. This is the outage that began then. An orderly
    /// stop begins in the same way, so the outage stays hidden unless the same instance becomes ready again.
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

    /// Returns the level for the loss of the instance on `node`: `Safe` if a planned shutdown explains it.
    ///
    /// That can be a shutdown of `node`, or of this node. The latter suggests that the whole cluster was shut down, and
    /// then the last node had no quorum to which it could return its grants.
    fn level_of_loss(&self, node: &str, list: &IncidentList) -> SafetyLevel {
        let is_stopped = |node| planned_stop(node, list, self.now_ms).is_some();
        // If `node` is recorded as lost, it has really failed. During a shutdown of the whole cluster, this node would
        // have been down, and could not have recorded that loss.
        let is_lost =
            list.find_open(IncidentKind::Problem(ProblemKind::MemberLost), node).is_some();
        if !is_lost && (is_stopped(node) || is_stopped(self.name)) {
            SafetyLevel::Safe
        } else {
            SafetyLevel::AtRisk
        }
    }

    /// Estimates when the instance on `node` last ran, after its grant has expired. That is when the outage began.
    fn last_running_ms(
        &self,
        application: &str,
        node: &str,
        lease_ms: u64,
        list: &IncidentList,
    ) -> i64 {
        // The grant has just expired, so it was last renewed about one lease ago.
        let renewed_ms = self.now_ms.saturating_sub_unsigned(lease_ms);
        // The instance may have ended earlier: when its node went away, or when this node last knew its own to be
        // running.
        let absences = list.incidents().filter(|incident| {
            use IncidentKind::{MemberStopped, Problem};
            matches!(incident.kind, MemberStopped | Problem(ProblemKind::MemberLost))
                && incident.subject == node
                && incident.until_ms.is_none_or(|ms| ms > renewed_ms - EXPIRY_DELAY_MS)
        });
        let own_ms = if node == self.name { self.active_ms } else { None };
        let earliest_ms =
            absences.map(|absence| absence.since_ms).chain(own_ms).fold(renewed_ms, i64::min);
        // But the outage cannot precede the application's previous incident, such as its start. Only those of earlier
        // log entries count, because a faster node may have sent its incidents for this entry, or for later ones,
        // already.
        let is_earlier =
            |entry: &&IncidentEntry| entry.index.is_some_and(|index| index < self.index);
        let changes = list.entries().iter().filter(is_earlier);
        let changes =
            changes.map(|entry| &entry.incident).filter(|change| change.subject == application);
        changes.map(|change| change.since_ms).fold(earliest_ms, i64::max).min(self.now_ms)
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
        // The holder is the active machine. Only a change from none to one is recorded.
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
            // This is no real release. It stands for the version that was running when the list of releases began.
            (ReleaseKind::Found, _) => None,
            // `TakenBack` means that the release was undone, and the one before it came back.
            (_, ReleaseOutcome::Failed | ReleaseOutcome::TakenBack) => Some(Incident {
                level: SafetyLevel::AtRisk,
                next_step: Some(next_step),
                ..incident
            }),
            // A successful restore is recorded elsewhere, as an incident of its own kind.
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
        // Forget the applications that were removed.
        self.last.retain(|name, _| after.get(name).is_some());
        let mut incidents = Vec::new();
        let mut outages = Vec::new();
        for (name, application) in after.all() {
            // `index` is that of the last log entry that changed the application.
            let changed_from = before.get(name).filter(|old| old.index != application.index);
            // While a release is only being prepared, the application runs as before.
            let is_in_release = before
                .operation(name)
                .is_some_and(|operation| operation.phase != OperationPhase::Preparing);
            let change = if is_in_release {
                // The stops and starts within a release get no incidents. `Replaced` also silences a start that comes
                // only after the release has ended.
                if application.is_granted() {
                    self.last.remove(name);
                } else {
                    self.last.insert(name.to_owned(), LastInstance::Replaced);
                }
                None
            } else if let Some(old) = changed_from {
                self.describe_change(name, (old, application), context, list, &mut outages)
            } else {
                None
            };
            // A release that this entry has added to the application's list takes precedence over any other change.
            let previous_number = last_release(before, name).map(|release| release.number);
            let new_release = last_release(after, name)
                .filter(|release| previous_number.is_none_or(|number| release.number > number));
            let incident =
                new_release.and_then(|release| context.release(name, release)).or(change);
            incidents.extend(incident.map(|incident| context.to_entry(incident)));
        }
        [incidents, outages].concat()
    }

    /// Returns the incident for a change of one application outside of a release.
    ///
    /// If the change also begins or revises the outage of a [`LastInstance::Unready`], that entry is added to
    /// `outages`. The history hides an entry while it is marked `is_brief`.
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
        // Only an application that runs on every machine at once has `instances`.
        if after.instances.is_some() {
            return context.describe_every_machine(name, before, after);
        }
        match (before.grant, after.grant) {
            // Each grant has its own epoch. So the same instance goes on, and only its readiness may have changed.
            (Some(old), Some(new)) if old.epoch == new.epoch => {
                self.describe_readiness(name, (old, new), context, list, outages)
            }
            (_, Some(new)) => self.describe_new_grant(name, new, context),
            // The grant has ended, although the application is meant to run.
            (Some(old), None) if after.goal != Goal::Stop => {
                // If the instance had stopped being ready first, end that outage and leave it hidden. After a failure,
                // the new outage takes over its start.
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

    /// Handles a change of readiness under one grant. Losing it begins a hidden outage. Regaining it shows that outage,
    /// and returns the incident of a restart.
    fn describe_readiness(
        &mut self,
        name: &str,
        (old, new): (Grant, Grant),
        context: &ApplyContext<'_>,
        list: &IncidentList,
        outages: &mut Vec<IncidentEntry>,
    ) -> Option<Incident> {
        let node = (context.name_of)(new.node);
        if old.is_ready == new.is_ready {
            return None;
        }
        if old.is_ready {
            let level = context.level_of_loss(&node, list);
            let what = format!("stopped serving on {node}");
            let outage = context.to_entry(context.outage(name, &what, level, context.now_ms));
            outages.push(IncidentEntry { is_brief: true, ..outage.clone() });
            self.last.insert(name.to_owned(), LastInstance::Unready(Box::new(outage)));
            return None;
        }
        // There is no outage if the instance has become ready for the first time.
        let LastInstance::Unready(outage) = self.last.remove(name)? else { return None };
        let level = outage.incident.level;
        // This copy is not marked `is_brief`, so merging it into the history makes the outage visible.
        outages.push(*outage);
        Some(context.failover(name, &format!("restarted on {node}"), level))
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
            // A node is fenced if its grant has expired, and it has not confirmed since that the instance is gone.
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
        let application =
            status.applications.iter().find(|application| application.name == incident.subject);
        incident.kind == IncidentKind::ApplicationLost
            && incident.is_open()
            // The status may be older than the incident, and counts only if it is from a later log entry.
            && application.is_none_or(|application| {
                index.is_none_or(|index| application.index > index)
                    && matches!(application.state, ApplicationState::Running | ApplicationState::Stopped)
            })
    };
    let ended: Vec<_> =
        list.entries().iter().filter(is_over).map(|entry| with_end(entry, now_ms)).collect();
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
