//! The leader's decisions about an application that runs on every machine.
//!
//! Every fit machine gets a grant, and one with a ready instance becomes the active one. An instance whose definition is not
//! the present one is replaced when it is that machine's *turn*, and there is one turn at a time. This rule both rolls a new
//! release and takes a failed one back. An operation only adds the verdict: it passes when all instances are ready with its
//! definition, and fails with the first one that fails.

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

/// Nobody knows then whether the release command has run, so it must not run again.
const FIRST_INSTANCE_LOST: &str = "its first instance was lost before it was ready";

fn is_rolling(all: &Applications, name: &str) -> bool {
    all.operation(name).is_some_and(Operation::is_rolling)
}

fn fail(all: &Applications, name: &str, why: &str) -> ApplicationChange {
    all.operation_change(name, OperationStep::Fail { why: why.to_owned() })
}

/// Adds to the leader's answer what a guard with one of several instances has to know.
pub(super) fn complete_answer(
    all: &Applications,
    report: &Report,
    answer: GuardAnswer,
) -> GuardAnswer {
    let Report { name, node, .. } = report;
    let Some(instances) = all.get(name).and_then(|it| it.instances.as_ref()) else { return answer };
    let Some(instance) = instances.by_node.get(node) else { return answer };
    let is_present = all.is_present_definition(name, instance.definition.as_ref());
    // A guard stops its instance as soon as it hears of a later revision.
    let has_to_install = instances.turn == Some(*node) || instance.goal == InstanceGoal::Reject;
    GuardAnswer {
        is_active: instances.active == Some(*node),
        is_rolling: is_present && is_rolling(all, name),
        is_first_of_release: is_present && all.awaits_release_command(name),
        revision: if has_to_install { answer.revision } else { report.revision },
        ..answer
    }
}

/// The change that follows when a guard has given up its grant. A rolling release may have to fail first.
pub(super) fn release(
    all: &Applications,
    application: &Application,
    Report { name, node, definition, .. }: &Report,
    failure: Option<String>,
) -> ApplicationChange {
    let is_present = all.is_present_definition(name, definition.as_ref());
    let is_first = all.awaits_release_command(name);
    let why = failure.as_deref().or(is_first.then_some(FIRST_INSTANCE_LOST));
    if let Some(why) = why.filter(|_| is_present && is_rolling(all, name)) {
        return fail(all, name, why);
    }
    // The failure of a replaced definition says nothing about the present one.
    let failure = failure.filter(|_| is_present);
    change(name, application, Step::Instance(*node, InstanceStep::Release { failure }))
}

/// The change that brings the log up to date with the report of a guard that has an instance.
pub(super) fn follow_instance(
    all: &Applications,
    application: &Application,
    instance: &Instance,
    report: &Report,
    is_ready: bool,
) -> Option<ApplicationChange> {
    let Report { name, node, guard, definition, .. } = report;
    let take = |step| Some(change(name, application, Step::Instance(*node, step)));
    if application.is_ending_on(*node) {
        return None;
    } else if application.guards.get(node) != Some(guard) {
        return Some(change(name, application, Step::Join(*node, guard.clone())));
    } else if instance.definition != *definition {
        return take(InstanceStep::Redefine(definition.clone()));
    } else if is_ready == instance.grant.is_ready {
        return None;
    } else if !is_ready {
        return take(InstanceStep::Unready);
    }
    // Rule 157: clients follow `Ready`, so it comes only after a trial has ended.
    match all.operation(name).map(|operation| operation.phase) {
        Some(OperationPhase::Trial) => Some(all.operation_change(name, OperationStep::Pass)),
        Some(OperationPhase::Verifying) => None,
        _ => {
            let is_present = all.is_present_definition(name, definition.as_ref());
            let proven = all.unproven_release(name).filter(|_| is_present);
            take(InstanceStep::Ready { release: proven.map_or(0, |release| release.number) })
        }
    }
}

impl Scheduler {
    /// Whether this guard gets a grant beside the other instances.
    pub(super) fn may_start_instance(
        &self,
        now: Duration,
        all: &Applications,
        (application, instances): (&Application, &Instances),
        report: &Report,
    ) -> bool {
        let Report { name, node, .. } = report;
        let heard = self.heard.get(&(name.clone(), *node));
        let Some(since) = heard.and_then(|heard| heard.available_since) else { return false };
        let has_waited = now.saturating_sub(since) >= backoff(application.failures_on(*node));
        // Rule 118: a drained machine is better than an application that is down.
        let can_serve = |other: &NodeId| {
            !all.drained().contains(other)
                && self.is_available(now, name, *other)
                && (application.failures_on(*other) == 0
                    || instances.ready().any(|it| it == *other))
        };
        let is_spared = all.drained().contains(node) && application.guards.keys().any(can_serve);
        // The first instance of a release starts alone, because it runs the release command.
        let is_present = |one: &Instance| all.is_present_definition(name, one.definition.as_ref());
        let awaits_first = all.unproven_release(name).is_some()
            && (instances.by_node.values().any(is_present)
                || instances.turn.is_some_and(|turn| turn != *node));
        matches!(report.instance, InstanceReport::Idle { .. })
            && application.check_version(*node).is_ok()
            && has_waited
            && !is_spared
            && !awaits_first
    }

    /// The change that is due for the instances of an application, if that runs on every machine.
    pub(super) fn due_for_instances(
        &mut self,
        now: Duration,
        all: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<ApplicationChange> {
        let instances = application.instances.as_ref()?;
        let take = |node, step| Some(change(name, application, Step::Instance(node, step)));
        let is_present = |one: &Instance| all.is_present_definition(name, one.definition.as_ref());
        let is_rolling = is_rolling(all, name);
        let mut all_instances = instances.by_node.values();
        if let Some(lost) =
            all_instances.find(|one| self.expires(now, (name, application), one.grant))
        {
            if is_rolling && is_present(lost) && all.awaits_release_command(name) {
                return Some(fail(all, name, FIRST_INSTANCE_LOST));
            }
            return take(lost.grant.node, InstanceStep::Expire);
        }
        let is_overdue = self.is_turn_overdue(now, name, instances);
        if application.goal != Goal::Run {
            return instances.turn.and_then(|node| take(node, InstanceStep::EndTurn));
        }
        if instances.active.is_none()
            && let Some(node) = self.choose(now, all, name, None)
        {
            return take(node, InstanceStep::Activate);
        }
        if let Some(node) = self.unwanted_instance(all, name, instances) {
            return take(node, InstanceStep::Stop);
        }
        if let Some(node) = instances.turn {
            if is_overdue && is_rolling {
                return Some(fail(all, name, "a machine cannot start it"));
            }
            let is_over = match instances.by_node.get(&node) {
                Some(one) => is_present(one) && one.grant.is_ready,
                None => {
                    is_overdue
                        || application.failures_on(node) > 0
                        || all.drained().contains(&node)
                        || self.is_gone(now, (name, application), node)
                }
            };
            return if is_over { take(node, InstanceStep::EndTurn) } else { None };
        }
        if instances.by_node.values().any(|one| is_present(one) && !one.grant.is_ready) {
            return None;
        }
        // The active machine comes last, so that the floating address moves at most once.
        let outdated = instances.by_node.values().filter(|one| !is_present(one));
        let next = outdated
            .min_by_key(|one| (one.grant.is_ready, instances.active == Some(one.grant.node)));
        let Some(node) = next.map(|one| one.grant.node) else {
            let has_passed = is_rolling && !instances.by_node.is_empty();
            return has_passed.then(|| all.operation_change(name, OperationStep::Pass));
        };
        // The last instance that works is not given up for a definition that fails on the other machines.
        let is_needed = !application.failures.is_empty() && instances.ready().eq([node]);
        if is_needed { None } else { take(node, InstanceStep::BeginTurn) }
    }

    /// Whether the machine whose turn it is has been without an instance for too long.
    fn is_turn_overdue(&mut self, now: Duration, name: &str, instances: &Instances) -> bool {
        if instances.turn.is_none_or(|node| instances.by_node.contains_key(&node)) {
            self.vacant_turns.remove(name);
            return false;
        }
        let since = *self.vacant_turns.entry(name.to_owned()).or_insert(now);
        now.saturating_sub(since.max(self.began)) > VACANCY_MAX
    }

    /// An instance whose machine is drained or has a faulty disk, if a better machine can serve its clients.
    fn unwanted_instance(
        &self,
        all: &Applications,
        name: &str,
        instances: &Instances,
    ) -> Option<NodeId> {
        let disk_fault =
            |node: NodeId| self.heard.get(&(name.to_owned(), node))?.lasting_disk_fault;
        let is_drained = |node: NodeId| all.drained().contains(&node);
        let is_better = |other: NodeId, node: NodeId| {
            (is_drained(node) && !is_drained(other) && !self.has_fault(name, other))
                || [disk_fault(node), disk_fault(other)] == [Some(true), Some(false)]
        };
        let running = instances.by_node.iter().filter(|(_, one)| one.goal == InstanceGoal::Run);
        running
            .map(|(node, _)| *node)
            .find(|node| instances.ready().any(|other| is_better(other, *node)))
    }
}
