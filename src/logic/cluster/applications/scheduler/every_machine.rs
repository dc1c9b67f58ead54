//! The leader's decisions about an application that runs on every machine at once.
//!
//! On each machine, a *guard* process supervises one *instance* of the application, and reports to the leader's
//! [`Scheduler`]. It may run the instance only while the Raft log gives it a *grant*. Every fit machine gets one, and
//! one machine with a ready instance becomes the *active* one, which has the floating IP address. The functions here
//! return the changes that the leader proposes to the log.
//!
//! A *definition* describes what the machines run, and a *release* is one change of it. An instance whose definition is
//! not the present one is replaced when it is that machine's *turn*, and there is one turn at a time. This one
//! mechanism both rolls a new release out and takes a failed one back. The *operation* that makes the release only adds
//! the result: it passes when all instances are ready with the new definition, and fails with the first one that fails.
//! The first instance of a release starts alone, because it runs the *release command*, such as a migration.

use std::time::Duration;

use super::{Report, Scheduler, backoff, change};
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
fn fail(apps: &Applications, name: &str, why: &str) -> ApplicationChange {
    apps.operation_change(name, OperationStep::Fail { why: why.to_owned() })
}

/// Adds to the leader's answer what a guard with one of several instances has to know.
pub(super) fn complete_answer(
    apps: &Applications,
    report: &Report,
    answer: GuardAnswer,
) -> GuardAnswer {
    let Report { name, node, .. } = report;
    let Some(instances) = apps.get(name).and_then(|it| it.instances.as_ref()) else {
        return answer;
    };
    let Some(instance) = instances.by_node.get(node) else { return answer };
    let is_present = apps.is_present_definition(name, instance.definition.as_ref());
    // A guard stops its instance as soon as it hears of a later revision of the definition, so it is told of one only
    // when it has to install it.
    let has_to_install = instances.turn == Some(*node) || instance.goal == InstanceGoal::Reject;
    GuardAnswer {
        is_active: instances.active == Some(*node),
        is_rolling: is_present && is_rolling(apps, name),
        is_first_of_release: is_present && apps.awaits_release_command(name),
        revision: if has_to_install { answer.revision } else { report.revision },
        ..answer
    }
}

/// Returns the change that follows when a guard has given up its grant. A rolling release may have to fail first.
pub(super) fn release(
    apps: &Applications,
    application: &Application,
    Report { name, node, definition, .. }: &Report,
    failure: Option<String>,
) -> ApplicationChange {
    let is_present = apps.is_present_definition(name, definition.as_ref());
    let is_first = apps.awaits_release_command(name);
    if is_present && is_rolling(apps, name) {
        if let Some(why) = &failure {
            return fail(apps, name, why);
        }
        if is_first {
            return fail(apps, name, FIRST_INSTANCE_LOST);
        }
    }
    // The failure of a replaced definition says nothing about the present one.
    let failure = if is_present { failure } else { None };
    change(name, application, Step::Instance(*node, InstanceStep::Release { failure }))
}

/// Returns the next change that brings the log up to date with the report of a guard that has an instance, or `None`
/// if there is nothing to change.
pub(super) fn follow_instance(
    apps: &Applications,
    application: &Application,
    instance: &Instance,
    report: &Report,
    is_ready: bool,
) -> Option<ApplicationChange> {
    let Report { name, node, guard, definition, .. } = report;
    let propose = |step| Some(change(name, application, Step::Instance(*node, step)));
    if application.is_ending_on(*node) {
        return None;
    } else if application.guards.get(node) != Some(guard) {
        return Some(change(name, application, Step::Join(*node, guard.clone())));
    } else if instance.definition != *definition {
        return propose(InstanceStep::Redefine(definition.clone()));
    } else if is_ready == instance.grant.is_ready {
        return None;
    } else if !is_ready {
        return propose(InstanceStep::Unready);
    }
    // `Ready` lets clients in. So if the release is on trial, with clients held back, the operation has to end first.
    match apps.operation(name).map(|operation| operation.phase) {
        Some(OperationPhase::Trial) => Some(apps.operation_change(name, OperationStep::Pass)),
        Some(OperationPhase::Verifying) => None,
        _ => {
            let is_present = apps.is_present_definition(name, definition.as_ref());
            let proven = if is_present { apps.unproven_release(name) } else { None };
            propose(InstanceStep::Ready { release: proven.map_or(0, |release| release.number) })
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
        let last_report = self.last_reports.get(&(name.clone(), *node));
        let Some(since) = last_report.and_then(|last_report| last_report.available_since) else {
            return false;
        };
        let has_waited = now.saturating_sub(since) >= backoff(application.failures_on(*node));
        // A drained machine is spared while another one can serve. Otherwise it is better than no instance at all.
        let can_serve = |other: &NodeId| {
            !apps.drained().contains(other)
                && self.is_available(now, name, *other)
                && (application.failures_on(*other) == 0
                    || instances.ready().any(|it| it == *other))
        };
        let is_spared = apps.drained().contains(node) && application.guards.keys().any(can_serve);
        // The first instance of a release starts alone, because it runs the release command.
        let is_present =
            |instance: &Instance| apps.is_present_definition(name, instance.definition.as_ref());
        let awaits_first = apps.unproven_release(name).is_some()
            && (instances.by_node.values().any(is_present)
                || instances.turn.is_some_and(|turn| turn != *node));
        matches!(report.instance, InstanceReport::Idle { .. })
            && application.check_version(*node).is_ok()
            && has_waited
            && !is_spared
            && !awaits_first
    }

    /// Returns the change that time has made due for the instances of an application that runs on every machine. In
    /// order of priority: expire a grant, choose the active instance, stop an unwanted one, end a turn, begin the next
    /// turn.
    pub(super) fn due_for_instances(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<ApplicationChange> {
        let instances = application.instances.as_ref()?;
        let propose = |node, step| Some(change(name, application, Step::Instance(node, step)));
        let is_present =
            |instance: &Instance| apps.is_present_definition(name, instance.definition.as_ref());
        let is_rolling = is_rolling(apps, name);
        let mut all_instances = instances.by_node.values();
        if let Some(lost) =
            all_instances.find(|instance| self.expires(now, name, application, instance.grant))
        {
            if is_rolling && is_present(lost) && apps.awaits_release_command(name) {
                return Some(fail(apps, name, FIRST_INSTANCE_LOST));
            }
            return propose(lost.grant.node, InstanceStep::Expire);
        }
        let is_overdue = self.is_turn_overdue(now, name, instances);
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
        if let Some(node) = instances.turn {
            if is_overdue && is_rolling {
                return Some(fail(apps, name, "a machine cannot start it"));
            }
            let is_over = match instances.by_node.get(&node) {
                Some(instance) => is_present(instance) && instance.grant.is_ready,
                None => {
                    is_overdue
                        || application.failures_on(node) > 0
                        || apps.drained().contains(&node)
                        || self.is_gone(now, name, application, node)
                }
            };
            return if is_over { propose(node, InstanceStep::EndTurn) } else { None };
        }
        // No turn begins while an instance of the present definition is still starting.
        if instances
            .by_node
            .values()
            .any(|instance| is_present(instance) && !instance.grant.is_ready)
        {
            return None;
        }
        // Instances that are not ready go first. The active one goes last, so that the floating address moves at most
        // once.
        let outdated = instances.by_node.values().filter(|instance| !is_present(instance));
        let next = outdated.min_by_key(|instance| {
            (instance.grant.is_ready, instances.active == Some(instance.grant.node))
        });
        let Some(node) = next.map(|instance| instance.grant.node) else {
            let has_passed = is_rolling && !instances.by_node.is_empty();
            return has_passed.then(|| apps.operation_change(name, OperationStep::Pass));
        };
        // The last instance that works is not given up for a definition that fails on the other machines.
        let is_needed = !application.failures.is_empty() && instances.ready().eq([node]);
        if is_needed { None } else { propose(node, InstanceStep::BeginTurn) }
    }

    /// Whether the machine whose turn it is has been without an instance for too long.
    fn is_turn_overdue(&mut self, now: Duration, name: &str, instances: &Instances) -> bool {
        if instances.turn.is_none_or(|node| instances.by_node.contains_key(&node)) {
            self.vacant_turns.remove(name);
            return false;
        }
        let since = *self.vacant_turns.entry(name.to_owned()).or_insert(now);
        now.saturating_sub(since.max(self.timers_start)) > VACANCY_MAX
    }

    /// Returns a node that is drained or has a faulty disk, if a better machine can serve its instance's clients.
    fn unwanted_instance(
        &self,
        apps: &Applications,
        name: &str,
        instances: &Instances,
    ) -> Option<NodeId> {
        let disk_fault =
            |node: NodeId| self.last_reports.get(&(name.to_owned(), node))?.lasting_disk_fault;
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
