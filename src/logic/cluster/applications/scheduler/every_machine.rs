//! The leader's decisions on the reports about an application that runs on every machine at once.
//!
//! On each machine, a *guard* process supervises one *instance* of the application, and sends the leader a [`Report`]
//! again and again. It may run the instance only while the Raft log gives it a *grant*. The functions here compare a
//! report with the log: `apps` has all applications, `application` this one, and `instances` its instance on each node.
//! If they return a change, the caller commits it and handles the same report again. The [`Scheduler`] is the leader's
//! memory of the latest reports, and knows which guards are available.
//!
//! | Function | Decides |
//! |---|---|
//! | [`add_instance_state`] | What the guard is told in the answer to its report |
//! | [`change_for_stopped_instance`] | What the log records when a guard gives up its grant |
//! | [`change_for_running_instance`] | What it records of a running instance, such as being *ready* (healthy) |
//! | [`Scheduler::may_start_instance`] | Whether a guard without a grant gets one |
//! | [`Scheduler::unwanted_instance`] | Which instance should stop, because its machine is in maintenance or faulty |
//!
//! Most of the conditions concern updates. An update is an *operation* that makes a new *release*, with a new
//! *definition*: the options, files and images that the machines run. A *rolling* update gives one machine after the
//! other its *turn*. For example, when n1 has the turn:
//!
//! 1. The answer tells n1's guard that its definition is outdated, and the guard stops its instance. The others run on.
//! 2. The guard starts a new instance, normally under the same grant. If that is the first of the release, it runs the
//!    *release command* beforehand, such as a migration.
//! 3. The log records n1's new definition, and later that its instance is ready. That *proves* the release. Until then,
//!    no other machine may start an instance ([`awaits_first_instance`]).

use std::time::Duration;

use super::{Report, Scheduler, backoff, step_change};
use crate::cluster::applications::{
    Application, ApplicationChange, Applications, Instance, InstanceGoal, InstanceStep, Instances,
    OperationStep, Step,
};
use litefs_py_base::NodeId;
use litefs_py_base::applications::{GuardAnswer, InstanceReport};
use litefs_py_base::releases::OperationPhase;

/// The reason for failing a release whose first instance has vanished. Nobody knows then whether the release command
/// has run, so it must not run again.
pub(super) const FIRST_INSTANCE_LOST: &str = "its first instance was lost before it was ready";

/// Returns the change that fails the application's operation.
pub(super) fn fail_operation(apps: &Applications, name: &str, why: &str) -> ApplicationChange {
    apps.operation_change(name, OperationStep::Fail { why: why.to_owned() })
}

/// Adds to the leader's answer what a guard with one of several instances has to know.
pub(super) fn add_instance_state(
    apps: &Applications,
    report: &Report,
    answer: GuardAnswer,
) -> GuardAnswer {
    let Report { name, node, .. } = report;
    let Some(instances) = apps.get(name).and_then(|application| application.instances.as_ref())
    else {
        return answer;
    };
    let Some(instance) = instances.by_node.get(node) else { return answer };
    let is_current = apps.is_current_definition(name, instance.definition.as_ref());
    // Each new definition has a higher `revision`, and a guard stops its instance as soon as it learns of a revision
    // above its own. So the answer has the latest revision only if this guard is to replace its instance now: it has
    // the turn, or the update is not rolling (`Reject`). Any other guard gets its own revision back, and runs on.
    let (latest_revision, guards_revision) = (answer.revision, report.revision);
    let are_all_replaced_at_once = instance.goal == InstanceGoal::Reject;
    let has_to_replace = instances.turn == Some(*node) || are_all_replaced_at_once;
    let runs_release_command = is_current && apps.is_release_command_due(name);
    GuardAnswer {
        // One of the instances is the *active* one. Its machine has the application's floating IP address.
        is_active: instances.active == Some(*node),
        is_rolling: is_current && apps.is_rolling(name),
        is_first_of_release: runs_release_command,
        revision: if has_to_replace { latest_revision } else { guards_revision },
        ..answer
    }
}

/// Returns the change that follows when a guard has stopped its instance and given up its grant. If that makes a
/// rolling update fail, this returns the failure, and the next call for the same report ends the grant.
pub(super) fn change_for_stopped_instance(
    apps: &Applications,
    application: &Application,
    Report { name, node, definition, .. }: &Report,
    failure: Option<String>,
) -> ApplicationChange {
    let is_current = apps.is_current_definition(name, definition.as_ref());
    if is_current && apps.is_rolling(name) {
        if let Some(why) = &failure {
            return fail_operation(apps, name, why);
        }
        if apps.is_release_command_due(name) {
            return fail_operation(apps, name, FIRST_INSTANCE_LOST);
        }
    }
    // The failure of a replaced definition says nothing about the current one.
    let failure = if is_current { failure } else { None };
    step_change(name, application, Step::Instance(*node, InstanceStep::GiveUpGrant { failure }))
}

/// Returns the next change that brings the log up to date with the report of a guard that has an instance, or `None`
/// if there is nothing to change.
pub(super) fn change_for_running_instance(
    apps: &Applications,
    application: &Application,
    instance: &Instance,
    report: &Report,
    is_ready: bool,
) -> Option<ApplicationChange> {
    let Report { name, node, guard, definition, .. } = report;
    let propose = |step| Some(step_change(name, application, Step::Instance(*node, step)));
    // The instance has been told to stop, so its state no longer matters.
    if application.must_give_up_grant_on(*node) {
        return None;
    }
    // The log's list of guards lacks this one, or has outdated information about it.
    if application.guards.get(node) != Some(guard) {
        return Some(step_change(name, application, Step::Join(*node, guard.clone())));
    }
    if instance.definition != *definition {
        return propose(InstanceStep::Redefine(definition.clone()));
    }
    if is_ready == instance.grant.is_ready {
        return None;
    }
    if !is_ready {
        return propose(InstanceStep::Unready);
    }
    change_for_ready_instance(apps, application, report)
}

/// Returns the change that follows when an instance has become ready.
fn change_for_ready_instance(
    apps: &Applications,
    application: &Application,
    Report { name, node, definition, .. }: &Report,
) -> Option<ApplicationChange> {
    // An update that is not rolling stops all instances, and then holds the clients back. It has to end first, because
    // `InstanceStep::Ready` lets them in.
    match apps.operation(name).map(|operation| operation.phase) {
        // The update was waiting for this health check.
        Some(OperationPhase::Trial) => Some(apps.operation_change(name, OperationStep::Pass)),
        // The user's command is still checking the application, which it has just added to the cluster.
        Some(OperationPhase::Verifying) => None,
        _ => {
            // If this is the first ready instance of the current release, the step records that release as proven.
            let is_current = apps.is_current_definition(name, definition.as_ref());
            let newly_proven = if is_current { apps.unproven_release(name) } else { None };
            let proven_release =
                newly_proven.map_or(InstanceStep::NO_RELEASE, |release| release.number);
            let step = InstanceStep::Ready { proven_release };
            Some(step_change(name, application, Step::Instance(*node, step)))
        }
    }
}

impl Scheduler {
    /// Whether this guard gets a grant beside the other instances.
    pub(super) fn may_start_instance(
        &self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        instances: &Instances,
        report: &Report,
    ) -> bool {
        let Report { name, node, .. } = report;
        let last_report = self.last_report(name, *node);
        let Some(available_since) = last_report.and_then(|report| report.available_since) else {
            return false;
        };
        // A guard is unavailable while it stops a failed instance, so this measures the time since its last failure.
        let has_backed_off =
            now.saturating_sub(available_since) >= backoff(application.failures_on(*node));

        matches!(report.instance, InstanceReport::Idle { .. })
            // The machine's version of the application must not be older than one that has run.
            && application.check_version(*node).is_ok()
            && has_backed_off
            && !self.is_drained_and_unneeded(now, apps, application, instances, report)
            && !awaits_first_instance(apps, name, instances, *node)
    }

    /// Whether an operator has drained the guard's machine for maintenance, and another machine can serve the clients.
    fn is_drained_and_unneeded(
        &self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        instances: &Instances,
        Report { name, node, .. }: &Report,
    ) -> bool {
        let can_serve = |other: &NodeId| {
            !apps.drained().contains(other)
                && self.is_available(now, name, *other)
                && (application.failures_on(*other) == 0
                    || instances.ready().any(|ready| ready == *other))
        };
        apps.drained().contains(node) && application.guards.keys().any(can_serve)
    }

    /// Returns a node whose instance should stop, because the node is drained (in maintenance) or has a faulty disk,
    /// and a better machine has a ready instance for its clients.
    pub(super) fn unwanted_instance(
        &self,
        apps: &Applications,
        name: &str,
        instances: &Instances,
    ) -> Option<NodeId> {
        let is_drained = |node: NodeId| apps.drained().contains(&node);
        let is_better = |other: NodeId, node: NodeId| {
            (is_drained(node) && !is_drained(other) && !self.has_fault(name, other))
                || self.has_worse_disk(name, node, other)
        };
        let running =
            instances.by_node.iter().filter(|(_, instance)| instance.goal == InstanceGoal::Run);
        running
            .map(|(node, _)| *node)
            .find(|node| instances.ready().any(|other| is_better(other, *node)))
    }
}

/// Whether `node` has to wait for the first instance of a release, which another machine has started, or has the turn
/// to start.
fn awaits_first_instance(
    apps: &Applications,
    name: &str,
    instances: &Instances,
    node: NodeId,
) -> bool {
    apps.unproven_release(name).is_some()
        && (instances.by_node.values().any(|instance| apps.runs_current_definition(name, instance))
            || instances.turn.is_some_and(|turn| turn != node))
}
