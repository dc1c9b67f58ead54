//! Turns the changes of supervised applications in the Raft log into *incidents*, the items of the history that the
//! operator reads: starts, moves, stops, outages, failovers and releases.
//!
//! An application runs on the node that has its *grant*, the cluster's permission to run it, which expires unless the
//! node renews it. The processes under one grant are an *instance*, which reports when it is ready to serve.
//!
//! The log has only the present grant, and does not say why it has changed. So every node calls
//! [`InstanceTracker::apply`] for each log entry, and the tracker remembers what happened to the [`LastInstance`]:
//!
//! | Last instance | Change in the log       | Last instance then | Incident                                  |
//! |---------------|-------------------------|--------------------|-------------------------------------------|
//! | any           | no longer ready         | `Unready`          | a tentative outage, see below             |
//! | `Unready`     | ready again             | none               | "restarted on n1"                         |
//! | any           | grant returned          | `Stopped`          |                                           |
//! | any           | failed or grant expired | `Failed`           | the outage "went down on n1"              |
//! | none          | new grant               | none               | "started on n2"                           |
//! | `Stopped`     | new grant               | none               | "moved from n1 to n2", or "started on n1" |
//! | `Failed`      | new grant               | none               | "failed over", or "started again on n1"   |
//! | any           | stopped by a release    | `Replaced`         |                                           |
//! | `Replaced`    | new grant               | none               |                                           |
//! | any           | stopped by an operator  | none               | "was stopped by an operator"              |
//!
//! An orderly stop also begins with "no longer ready". So that outage is a [`TentativeOutage`], which the operator does
//! not see. It is confirmed if the same instance becomes ready again, and withdrawn if its grant ends.
//!
//! A *release* (an addition, update, rollback or restore of the application) gets one incident at its end, and the stops
//! and starts within it get none.

use std::collections::BTreeMap;

use super::outages::TentativeOutage;
use super::{ApplyContext, IncidentEntry, IncidentList};
use litefs_py_base::NodeId;
use litefs_py_base::console::{Incident, IncidentKind};
use litefs_py_base::engine::SafetyLevel;
use litefs_py_base::releases::{OperationPhase, Release};
use litefs_py_logic::cluster::applications::{Application, Applications, Goal, Grant};

/// Remembers what happened to the last instance of each application.
#[derive(Default)]
pub struct InstanceTracker {
    /// The key is the name of the application.
    last: BTreeMap<String, LastInstance>,
}

enum LastInstance {
    /// The instance still has its grant, but has stopped being ready.
    Unready(TentativeOutage),
    /// A release has stopped the instance. The next start is part of that release, even if it comes after its end.
    Replaced,
    /// The instance on this node has given up its grant in an orderly way.
    Stopped(NodeId),
    /// The instance has failed, or its grant has expired. `level` is the severity of its outage.
    Failed { node: NodeId, why: String, level: SafetyLevel },
}

/// What one change of an application adds to the history.
#[derive(Default)]
struct HistoryUpdate {
    /// The incident that describes the change.
    incident: Option<Incident>,
    /// The record that begins, confirms or withdraws a tentative outage.
    tentative_outage: Option<IncidentEntry>,
}

impl HistoryUpdate {
    fn from_incident(incident: Option<Incident>) -> Self {
        Self { incident, tentative_outage: None }
    }
}

impl InstanceTracker {
    /// Compares the applications before and after one log entry, and returns the records to merge into the `history`.
    /// An [`IncidentEntry`] is an incident in the form in which the history stores it. `context` describes the log entry,
    /// and builds the incidents.
    pub fn apply(
        &mut self,
        (before, after): (&Applications, &Applications),
        context: &ApplyContext<'_>,
        history: &IncidentList,
    ) -> Vec<IncidentEntry> {
        // Forget the applications that were removed.
        self.last.retain(|name, _| after.get(name).is_some());
        let mut entries = Vec::new();
        for (name, new) in after.all() {
            let mut update = HistoryUpdate::default();
            if is_in_release(before, name) {
                self.on_step_of_release(name, new);
            } else if let Some(old) = before.get(name)
                // `index` is that of the last log entry that changed the application.
                && old.index != new.index
            {
                update = self.on_change(name, (old, new), context, history);
            }
            // The end of a release takes precedence over any other change.
            let incident = just_finished_release(before, after, name)
                .and_then(|release| context.release_incident(name, release))
                .or(update.incident);
            entries.extend(incident.map(|incident| context.to_entry(incident)));
            entries.extend(update.tentative_outage);
        }
        entries
    }

    /// Follows the stops and starts within a release, which get no incidents.
    fn on_step_of_release(&mut self, name: &str, application: &Application) {
        if application.is_granted() {
            self.last.remove(name);
        } else {
            self.last.insert(name.to_owned(), LastInstance::Replaced);
        }
    }

    /// Handles a change of one application outside of a release.
    fn on_change(
        &mut self,
        name: &str,
        (before, after): (&Application, &Application),
        context: &ApplyContext<'_>,
        history: &IncidentList,
    ) -> HistoryUpdate {
        if before.goal != Goal::Stop && after.goal == Goal::Stop {
            self.last.remove(name);
            let what = "was stopped by an operator";
            let stop = context.momentary_incident(IncidentKind::ApplicationStopped, name, what);
            return HistoryUpdate::from_incident(Some(stop));
        }
        // Such an application has no single last instance, so the table does not apply to it.
        let runs_on_every_machine = after.instances.is_some();
        if runs_on_every_machine {
            return HistoryUpdate::from_incident(
                context.every_machine_incident(name, before, after),
            );
        }
        match (before.grant, after.grant) {
            // Each grant has a number of its own, its epoch. So the same instance goes on.
            (Some(old), Some(new)) if old.epoch == new.epoch => {
                match (old.is_ready, new.is_ready) {
                    (true, false) => self.on_unready(name, new.node, context, history),
                    (false, true) => self.on_ready(name, new.node, context),
                    _ => HistoryUpdate::default(),
                }
            }
            (_, Some(new)) => HistoryUpdate::from_incident(self.on_new_grant(name, new, context)),
            // The grant has ended, although the application is meant to run.
            (Some(old), None) if after.goal != Goal::Stop => {
                let failure = find_failure(name, old.node, (before, after), context, history);
                self.on_grant_ended(name, old.node, failure, context)
            }
            (_, None) => HistoryUpdate::default(),
        }
    }

    /// Begins a tentative outage.
    fn on_unready(
        &mut self,
        name: &str,
        node: NodeId,
        context: &ApplyContext<'_>,
        history: &IncidentList,
    ) -> HistoryUpdate {
        let node = (context.name_of)(node);
        let what = format!("stopped serving on {node}");
        let level = context.outage_level(&node, history);
        let incident = context.outage_incident(name, &what, level, context.now_ms);
        let outage = TentativeOutage::new(context.to_entry(incident));
        let update = HistoryUpdate { incident: None, tentative_outage: Some(outage.begin()) };
        self.last.insert(name.to_owned(), LastInstance::Unready(outage));
        update
    }

    /// Confirms the tentative outage, and describes the restart. There is none if the instance is ready for the first time.
    fn on_ready(&mut self, name: &str, node: NodeId, context: &ApplyContext<'_>) -> HistoryUpdate {
        let Some(LastInstance::Unready(outage)) = self.last.remove(name) else {
            return HistoryUpdate::default();
        };
        let what = format!("restarted on {}", (context.name_of)(node));
        let restart = context.failover_incident(name, &what, outage.level());
        HistoryUpdate { incident: Some(restart), tentative_outage: Some(outage.confirm()) }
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
                context.momentary_incident(IncidentKind::ApplicationMoved, name, &what)
            }
            Some(LastInstance::Failed { node: from, why, level }) if from != node => {
                let what = format!("failed over from {} to {to}: {why}", (context.name_of)(from));
                context.failover_incident(name, &what, level)
            }
            Some(LastInstance::Failed { why, level, .. }) => {
                context.failover_incident(name, &format!("started again on {to}: {why}"), level)
            }
            _ => {
                let what = format!("started on {to}");
                context.momentary_incident(IncidentKind::ApplicationStarted, name, &what)
            }
        })
    }

    /// Withdraws the tentative outage, if there is one. After a `failure`, a real outage takes over its start.
    fn on_grant_ended(
        &mut self,
        name: &str,
        node: NodeId,
        failure: Option<Failure>,
        context: &ApplyContext<'_>,
    ) -> HistoryUpdate {
        let mut update = HistoryUpdate::default();
        let mut unready_since_ms = context.now_ms;
        if let Some(LastInstance::Unready(outage)) = self.last.remove(name) {
            unready_since_ms = outage.since_ms();
            update.tentative_outage = Some(outage.withdraw(context.now_ms));
        }
        let last = if let Some(Failure { why, level, since_ms }) = failure {
            let what = format!("went down on {}: {why}", (context.name_of)(node));
            let since_ms = since_ms.min(unready_since_ms);
            update.incident = Some(context.outage_incident(name, &what, level, since_ms));
            LastInstance::Failed { node, why, level }
        } else {
            LastInstance::Stopped(node)
        };
        self.last.insert(name.to_owned(), last);
        update
    }
}

/// Why an instance went down, how severe that is, and when it happened.
struct Failure {
    why: String,
    level: SafetyLevel,
    since_ms: i64,
}

/// Finds out why the grant of `node` has ended. Returns `None` for an orderly stop.
fn find_failure(
    name: &str,
    node: NodeId,
    (before, after): (&Application, &Application),
    context: &ApplyContext<'_>,
    history: &IncidentList,
) -> Option<Failure> {
    if after.failures_on(node) > before.failures_on(node)
        && let Some((_, why)) = &after.last_failure
    {
        return Some(Failure {
            why: why.clone(),
            level: SafetyLevel::AtRisk,
            since_ms: context.now_ms,
        });
    }
    // When a grant expires, the log blocks that node's writes, until the node confirms that its instance is gone.
    let has_expired = after.has_blocked_writes(node);
    if !has_expired {
        return None;
    }
    let node = (context.name_of)(node);
    Some(Failure {
        why: format!("{node} did not renew its grant"),
        level: context.outage_level(&node, history),
        since_ms: context.estimate_outage_start_ms(name, &node, after.options.lease_ms, history),
    })
}

/// Whether a release of the application is under way. While one is only being prepared, the application runs as before.
fn is_in_release(applications: &Applications, name: &str) -> bool {
    applications
        .operation(name)
        .is_some_and(|operation| operation.phase != OperationPhase::Preparing)
}

/// The release that a log entry has added to the application's list of finished ones, if any.
fn just_finished_release<'a>(
    before: &Applications,
    after: &'a Applications,
    name: &str,
) -> Option<&'a Release> {
    let previous_number = last_release(before, name).map(|release| release.number);
    last_release(after, name)
        .filter(|release| previous_number.is_none_or(|number| release.number > number))
}

fn last_release<'a>(applications: &'a Applications, name: &str) -> Option<&'a Release> {
    applications.history(name)?.releases.last()
}
