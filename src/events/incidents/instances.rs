//! Turns the changes of supervised applications in the Raft log into *incidents*, the items of the cluster's history:
//! starts, moves, stops, outages, failovers and releases.
//!
//! An application runs on the node that has its *grant*, the cluster's permission to run it. The node must keep
//! renewing the grant, or it expires. The processes that run under one grant are an *instance*, which reports when it
//! is ready to serve. The log has only the present grant, and does not say why it has changed.
//!
//! So for each log entry, every node calls [`InstanceTracker::apply`] with the applications before and after, and the
//! tracker remembers in a [`LastInstance`] how each last instance ended:
//!
//! | State      | Change in the log     | New state  | Incident                                   |
//! |------------|-----------------------|------------|--------------------------------------------|
//! | any        | no longer ready       | `Unready`  | a hidden outage                            |
//! | `Unready`  | ready again           | none       | that outage is revealed; "restarted on n1" |
//! | any        | grant returned        | `Stopped`  |                                            |
//! | any        | failed, or expired    | `Failed`   | the outage "went down on n1"               |
//! | none       | new grant             | none       | "started on n2"                            |
//! | `Stopped`  | new grant             | none       | "moved from n1 to n2", or "started on n1"  |
//! | `Failed`   | new grant             | none       | "failed over", or "started again on n1"    |
//! | any        | stopped by a release  | `Replaced` |                                            |
//! | `Replaced` | new grant             | none       |                                            |
//! | any        | stopped by operator   | none       | "was stopped by an operator"               |
//!
//! A *release* (an addition, update, rollback or restore of the application) gets one incident at its end, and the stops
//! and starts within it get none.
//!
//! The caller merges the incidents into the history, where two copies of one incident become one. That is hidden only if
//! both were, and has an end if either had. So the tracker reveals or ends an outage by returning another copy of it.
//! [`end_outages`] ends all others, once the node's status shows that the application runs again or is stopped.

use std::collections::BTreeMap;

use super::{ApplyContext, IncidentEntry, IncidentList};
use litefs_py_base::NodeId;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::{SafetyLevel, Status};
use litefs_py_base::releases::{OperationPhase, Release};
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Grant};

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
        let mut unready_outages = Vec::new();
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
                self.on_change(name, (old, application), context, list, &mut unready_outages)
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
        [incidents, unready_outages].concat()
    }

    /// Handles a change of one application outside of a release, and returns its incident. If the change also begins,
    /// reveals or ends the outage of a [`LastInstance::Unready`], a copy of that goes into `unready_outages`.
    fn on_change(
        &mut self,
        name: &str,
        (before, after): (&Application, &Application),
        context: &ApplyContext<'_>,
        list: &IncidentList,
        unready_outages: &mut Vec<IncidentEntry>,
    ) -> Option<Incident> {
        if before.goal != Goal::Stop && after.goal == Goal::Stop {
            self.last.remove(name);
            return Some(context.incident(
                IncidentKind::ApplicationStopped,
                name,
                "was stopped by an operator",
            ));
        }
        let runs_on_every_machine = after.instances.is_some();
        if runs_on_every_machine {
            return context.change_on_every_machine(name, before, after);
        }
        match (before.grant, after.grant) {
            // Each grant has its own epoch. So the same instance goes on, and only its readiness may have changed.
            (Some(old), Some(new)) if old.epoch == new.epoch => {
                self.on_readiness_change(name, (old, new), context, list, unready_outages)
            }
            (_, Some(new)) => self.on_new_grant(name, new, context),
            // The grant has ended, although the application is meant to run.
            (Some(old), None) if after.goal != Goal::Stop => {
                // If the instance had stopped being ready first, end that outage and leave it hidden. After a failure,
                // the new outage takes over its start.
                let mut unready_ms = context.now_ms;
                if let Some(LastInstance::Unready(outage)) = self.last.remove(name) {
                    unready_ms = outage.incident.since_ms;
                    unready_outages.push(with_end(&outage, context.now_ms).hidden());
                }
                let outage = self.on_grant_ended(name, old.node, (before, after), context, list)?;
                Some(Incident { since_ms: outage.since_ms.min(unready_ms), ..outage })
            }
            (_, None) => None,
        }
    }

    /// Handles a change of readiness under one grant. Returns the incident of a restart if the instance is ready again.
    fn on_readiness_change(
        &mut self,
        name: &str,
        (old, new): (Grant, Grant),
        context: &ApplyContext<'_>,
        list: &IncidentList,
        unready_outages: &mut Vec<IncidentEntry>,
    ) -> Option<Incident> {
        let node = (context.name_of)(new.node);
        if old.is_ready == new.is_ready {
            return None;
        }
        if old.is_ready {
            let level = context.level_of_loss(&node, list);
            let what = format!("stopped serving on {node}");
            let outage = context.to_entry(context.outage(name, &what, level, context.now_ms));
            unready_outages.push(outage.clone().hidden());
            self.last.insert(name.to_owned(), LastInstance::Unready(Box::new(outage)));
            return None;
        }
        // There is no outage if the instance has become ready for the first time.
        let LastInstance::Unready(outage) = self.last.remove(name)? else { return None };
        let level = outage.incident.level;
        // The remembered copy is not hidden, so this reveals the outage.
        unready_outages.push(*outage);
        Some(context.failure(name, &format!("restarted on {node}"), level))
    }

    /// Describes a new grant as a start, a move, a failover or a restart, depending on how the last instance ended.
    fn on_new_grant(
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
                context.failure(name, &what, level)
            }
            Some(LastInstance::Failed { why, level, .. }) => {
                context.failure(name, &format!("started again on {to}: {why}"), level)
            }
            _ => context.incident(
                IncidentKind::ApplicationStarted,
                name,
                &format!("started on {to}"),
            ),
        })
    }

    /// Remembers how the grant of `node` has ended, and returns the outage unless that was an orderly stop.
    fn on_grant_ended(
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
        } else if after.has_blocked_writes(node) {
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
