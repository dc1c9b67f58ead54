//! The leader's decisions about an application that runs on every machine at once.
//!
//! On each machine, a *guard* process supervises one *instance* of the application, and reports to the leader's
//! [`Scheduler`]. It may run the instance only while the Raft log gives it a *grant*. Every fit machine gets one. An
//! instance is *ready* while it passes its health check, and one ready instance is the *active* one, which has the
//! floating IP address. The functions here return the changes that the leader proposes to the log.
//!
//! A *definition* describes what the machines run, and a *release* is one change of it. The *present* definition is the
//! one that all machines should have. An instance with any other is *outdated*, and is replaced like this:
//!
//! 1. The leader gives one machine its *turn* (`BeginTurn`). There is one turn at a time.
//! 2. That machine's guard learns the present definition from the leader's answer ([`complete_answer`]), and restarts
//!    its instance with it (`Redefine`).
//! 3. When the new instance is `Ready`, the turn ends (`EndTurn`), and the next one begins.
//!
//! During an update, the *operation* that makes the release is *rolling*. It passes when all instances are ready with
//! the new definition, and fails with the first one that fails. The earlier definition is then the present one again,
//! so the same steps undo the update.
//!
//! The first instance of a release starts alone, because it runs the *release command*, such as a migration. The
//! release is *unproven* until that instance is ready.

use std::time::Duration;

use super::{Report, Scheduler, backoff, step_change};
use crate::cluster::applications::instances::{Instance, InstanceGoal, InstanceStep, Instances};
use crate::cluster::applications::operation::{Operation, OperationStep};
use crate::cluster::applications::table::{
    Application, ApplicationChange, Applications, Goal, Step,
};
use crate::cluster::applications::trials::VACANCY_MAX;
use litefs_py_base::NodeId;
use litefs_py_base::applications::{GuardAnswer, InstanceReport};
use litefs_py_base::releases::OperationPhase;

/// The reason for failing a release whose first instance has vanished. Nobody knows then whether the release command
/// has run, so it must not run again.
const FIRST_INSTANCE_LOST: &str = "its first instance was lost before it was ready";

/// Whether an operation is replacing the application's instances one after the other.
fn is_rolling(apps: &Applications, name: &str) -> bool {
    apps.operation(name).is_some_and(Operation::is_rolling)
}

/// Returns the change that fails the application's operation.
fn fail_operation(apps: &Applications, name: &str, why: &str) -> ApplicationChange {
    apps.operation_change(name, OperationStep::Fail { why: why.to_owned() })
}

/// Adds to the leader's answer what a guard with one of several instances has to know.
pub(super) fn complete_answer(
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
    let is_present = apps.is_present_definition(name, instance.definition.as_ref());
    // The revision numbers the definitions. A guard stops its instance as soon as an answer has a later revision than
    // its own. So the answer repeats the guard's own revision until it is that machine's turn, or the leader has
    // rejected the old definition on all machines at once.
    let has_to_install = instances.turn == Some(*node) || instance.goal == InstanceGoal::Reject;
    GuardAnswer {
        is_active: instances.active == Some(*node),
        is_rolling: is_present && is_rolling(apps, name),
        is_first_of_release: is_present && apps.awaits_release_command(name),
        revision: if has_to_install { answer.revision } else { report.revision },
        ..answer
    }
}

/// Returns the change that follows when a guard has stopped its instance and given up its grant. If that makes a
/// rolling operation fail, the failure is logged first, and the end of the grant when the report is handled again.
pub(super) fn change_for_stopped_instance(
    apps: &Applications,
    application: &Application,
    Report { name, node, definition, .. }: &Report,
    failure: Option<String>,
) -> ApplicationChange {
    let is_present = apps.is_present_definition(name, definition.as_ref());
    let is_first_of_release = apps.awaits_release_command(name);
    if is_present && is_rolling(apps, name) {
        if let Some(why) = &failure {
            return fail_operation(apps, name, why);
        }
        if is_first_of_release {
            return fail_operation(apps, name, FIRST_INSTANCE_LOST);
        }
    }
    // The failure of a replaced definition says nothing about the present one.
    let failure = if is_present { failure } else { None };
    // `InstanceStep::Release` ends the grant, and has nothing to do with a release of the application.
    step_change(name, application, Step::Instance(*node, InstanceStep::Release { failure }))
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
    if application.is_ending_on(*node) {
        return None;
    }
    // The log lacks the guard, or has an earlier version or preference for it.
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
    // The instance has become ready, and `Ready` lets clients in. An operation that has stopped the application holds
    // clients back until it ends: its `Trial` passes now, and its `Verifying` has to be awaited.
    match apps.operation(name).map(|operation| operation.phase) {
        Some(OperationPhase::Trial) => Some(apps.operation_change(name, OperationStep::Pass)),
        Some(OperationPhase::Verifying) => None,
        _ => {
            let is_present = apps.is_present_definition(name, definition.as_ref());
            let newly_proven = if is_present { apps.unproven_release(name) } else { None };
            // The number 0 stands for no release.
            propose(InstanceStep::Ready {
                release: newly_proven.map_or(0, |release| release.number),
            })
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
        let has_backed_off =
            now.saturating_sub(available_since) >= backoff(application.failures_on(*node));

        // A machine that an operator has drained for maintenance starts an instance only if no other one can serve.
        let can_serve = |other: &NodeId| {
            !apps.drained().contains(other)
                && self.is_available(now, name, *other)
                && (application.failures_on(*other) == 0
                    || instances.ready().any(|ready| ready == *other))
        };
        let is_spared = apps.drained().contains(node) && application.guards.keys().any(can_serve);

        // The first instance of a release starts alone. Another machine may have it already, or have the turn for it.
        let is_present =
            |instance: &Instance| apps.is_present_definition(name, instance.definition.as_ref());
        let is_another_first = apps.unproven_release(name).is_some()
            && (instances.by_node.values().any(is_present)
                || instances.turn.is_some_and(|turn| turn != *node));

        matches!(report.instance, InstanceReport::Idle { .. })
            && application.check_version(*node).is_ok()
            && has_backed_off
            && !is_spared
            && !is_another_first
    }

    /// Returns the most urgent change that time has made due for the instances of an application. It is `None` if
    /// nothing is due, or the application does not run on every machine.
    pub(super) fn due_for_instances(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<ApplicationChange> {
        let instances = application.instances.as_ref()?;
        let propose = |node, step| Some(step_change(name, application, Step::Instance(node, step)));
        let is_present =
            |instance: &Instance| apps.is_present_definition(name, instance.definition.as_ref());
        let is_rolling = is_rolling(apps, name);

        // Expire the grant of a guard that has fallen silent.
        for instance in instances.by_node.values() {
            if self.expire_if_silent(now, name, application, instance.grant) {
                if is_rolling && is_present(instance) && apps.awaits_release_command(name) {
                    return Some(fail_operation(apps, name, FIRST_INSTANCE_LOST));
                }
                return propose(instance.grant.node, InstanceStep::Expire);
            }
        }

        let is_turn_overdue =
            self.track_turn_vacancy(now, name, instances).is_some_and(|time| time > VACANCY_MAX);
        // A stopped application has nothing to replace.
        if application.goal != Goal::Run {
            return instances.turn.and_then(|node| propose(node, InstanceStep::EndTurn));
        }
        if instances.active.is_none()
            && let Some(node) = self.best_node(now, apps, name, None)
        {
            return propose(node, InstanceStep::Activate);
        }
        if let Some(node) = self.unwanted_instance(apps, name, instances) {
            return propose(node, InstanceStep::Stop);
        }

        // Begin the next turn, or see whether the present one is over.
        let Some(node) = instances.turn else {
            return Self::begin_turn_or_pass(apps, name, application, instances);
        };
        if is_turn_overdue && is_rolling {
            return Some(fail_operation(apps, name, "a machine cannot start it"));
        }
        let is_turn_over = match instances.by_node.get(&node) {
            Some(instance) => is_present(instance) && instance.grant.is_ready,
            // The machine has no instance. Stop waiting if it is not going to start one.
            None => {
                is_turn_overdue
                    || application.failures_on(node) > 0
                    || apps.drained().contains(&node)
                    || self.is_gone(now, name, application, node)
            }
        };
        if is_turn_over { propose(node, InstanceStep::EndTurn) } else { None }
    }

    /// Returns the change that is due while it is no machine's turn: the turn of the next outdated instance or, if none
    /// is left, the success of the rolling operation.
    fn begin_turn_or_pass(
        apps: &Applications,
        name: &str,
        application: &Application,
        instances: &Instances,
    ) -> Option<ApplicationChange> {
        let is_present =
            |instance: &Instance| apps.is_present_definition(name, instance.definition.as_ref());
        // No turn begins while an instance of the present definition is still starting.
        let is_starting = |instance: &Instance| is_present(instance) && !instance.grant.is_ready;
        if instances.by_node.values().any(is_starting) {
            return None;
        }
        // Instances that are not ready go first. The active one goes last, so that the floating address moves at most
        // once.
        let outdated = instances.by_node.values().filter(|instance| !is_present(instance));
        let next = outdated.min_by_key(|instance| {
            (instance.grant.is_ready, instances.active == Some(instance.grant.node))
        });
        let Some(node) = next.map(|instance| instance.grant.node) else {
            let has_passed = is_rolling(apps, name) && !instances.by_node.is_empty();
            return has_passed.then(|| apps.operation_change(name, OperationStep::Pass));
        };
        // The last instance that works is not given up for a definition that fails on the other machines.
        let is_last_that_works = !application.failures.is_empty() && instances.ready().eq([node]);
        if is_last_that_works {
            return None;
        }
        Some(step_change(name, application, Step::Instance(node, InstanceStep::BeginTurn)))
    }

    /// Returns for how long the machine whose turn it is has been without an instance, and records when that began.
    /// Returns `None` if it has an instance, or there is no turn.
    fn track_turn_vacancy(
        &mut self,
        now: Duration,
        name: &str,
        instances: &Instances,
    ) -> Option<Duration> {
        if instances.turn.is_none_or(|node| instances.by_node.contains_key(&node)) {
            self.vacant_turns.remove(name);
            return None;
        }
        let since = *self.vacant_turns.entry(name.to_owned()).or_insert(now);
        Some(now.saturating_sub(since.max(self.timers_start)))
    }

    /// Returns a node whose instance should stop, because the node is drained or has a faulty disk, and a better
    /// machine has a ready instance for its clients.
    fn unwanted_instance(
        &self,
        apps: &Applications,
        name: &str,
        instances: &Instances,
    ) -> Option<NodeId> {
        // This is `None` while the state of the disk has changed too recently to act on it.
        let disk_fault = |node: NodeId| self.last_report(name, node)?.lasting_disk_fault;
        let is_drained = |node: NodeId| apps.drained().contains(&node);
        let is_better = |other: NodeId, node: NodeId| {
            (is_drained(node) && !is_drained(other) && !self.has_fault(name, other))
                || (disk_fault(node) == Some(true) && disk_fault(other) == Some(false))
        };
        let running =
            instances.by_node.iter().filter(|(_, instance)| instance.goal == InstanceGoal::Run);
        running
            .map(|(node, _)| *node)
            .find(|node| instances.ready().any(|other| is_better(other, *node)))
    }
}
