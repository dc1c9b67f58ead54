//! What the leader decides, as time passes, about an application that runs on every machine at once.
//!
//! Each machine runs one *instance* of the application under a *grant*, which its supervising process, the *guard*, has
//! to keep renewing. An instance is *ready* while it passes its health check, and one ready instance is the *active*
//! one, which has the floating IP address.
//!
//! A *definition* describes what the machines run. An instance without the current one is *outdated*, and is replaced
//! like this:
//!
//! 1. The leader gives one machine its *turn* (`BeginTurn`). There is one turn at a time.
//! 2. That machine's guard restarts its instance with the current definition.
//! 3. When the new instance is ready, the turn ends (`EndTurn`), and the next one begins.
//!
//! An update that is carried out in this way is a *rolling operation*. It passes when all instances are ready with the
//! new definition, and fails with the first one that fails. The earlier definition is then the current one again, so
//! the same steps undo the update.
//!
//! The Raft log has the state: [`Applications`] for all applications, and [`Instances`] for this one, with the instance
//! of each machine (`by_node`), the `active` machine and the one whose `turn` it is. The [`Scheduler`] has what only
//! the leader keeps in memory, such as its timers. It changes nothing in the log, but returns the change to propose.

use std::time::Duration;

use super::every_machine::{FIRST_INSTANCE_LOST, fail_operation};
use super::{Scheduler, step_change};
use crate::cluster::applications::trials::VACANCY_MAX;
use crate::cluster::applications::{
    Application, ApplicationChange, Applications, Goal, Instance, InstanceStep, Instances,
    OperationStep, Step,
};

impl Scheduler {
    /// Returns the most urgent change that time has made due for the instances of an application. It is `None` if
    /// nothing is due, or the application does not run on every machine. The first case that applies wins:
    ///
    /// 1. A guard has been silent for too long: its grant expires ([`Self::expire_silent_instance`]).
    /// 2. The application is to be stopped: any turn ends.
    /// 3. No instance is active: the best ready one becomes so.
    /// 4. An instance is on a machine that is *drained* (in maintenance) or faulty, and a better machine can serve the
    ///    clients: that instance stops.
    /// 5. It is no machine's turn: the next turn begins, or the operation passes ([`Self::begin_turn_or_pass`]).
    /// 6. The machine whose turn it is has had no instance for [`VACANCY_MAX`]: a rolling operation fails.
    /// 7. That machine's new instance is ready, or is not going to start: the turn ends.
    pub(super) fn due_for_instances(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
    ) -> Option<ApplicationChange> {
        let instances = application.instances.as_ref()?;
        let propose = |node, step| Some(step_change(name, application, Step::Instance(node, step)));
        if let Some(change) = self.expire_silent_instance(now, apps, name, application, instances) {
            return Some(change);
        }

        // A machine is *vacant* while it has its turn and no instance. This call also keeps the timer for that, so it
        // comes before cases 2 to 5, which return early.
        let is_turn_overdue =
            self.track_vacancy(now, name, instances).is_some_and(|time| time > VACANCY_MAX);
        // A stopped application has nothing to replace.
        if application.goal != Goal::Run {
            return instances.turn.and_then(|node| propose(node, InstanceStep::EndTurn));
        }
        if instances.active.is_none()
            && let Some(node) = self.best_node(now, apps, name)
        {
            return propose(node, InstanceStep::Activate);
        }
        if let Some(node) = self.unwanted_instance(apps, name, instances) {
            return propose(node, InstanceStep::Stop);
        }

        let Some(node) = instances.turn else {
            return Self::begin_turn_or_pass(apps, name, application, instances);
        };
        if is_turn_overdue && apps.is_rolling(name) {
            return Some(fail_operation(apps, name, "a machine cannot start it"));
        }
        let is_turn_over = match instances.by_node.get(&node) {
            Some(instance) => {
                apps.runs_current_definition(name, instance) && instance.grant.is_ready
            }
            // The machine is vacant. Stop waiting if it has taken too long, the application has failed there, it is
            // drained, or its guard is silent.
            None => {
                is_turn_overdue
                    || application.failures_on(node) > 0
                    || apps.drained().contains(&node)
                    || self.is_gone(now, name, application, node)
            }
        };
        if is_turn_over { propose(node, InstanceStep::EndTurn) } else { None }
    }

    /// Returns the change for the first instance whose guard has been silent for too long, if there is one.
    fn expire_silent_instance(
        &mut self,
        now: Duration,
        apps: &Applications,
        name: &str,
        application: &Application,
        instances: &Instances,
    ) -> Option<ApplicationChange> {
        // This also marks the grant that it finds, so that it is not renewed while its expiry is on its way to the log.
        let silent = instances
            .by_node
            .values()
            .find(|instance| self.expire_if_silent(now, name, application, instance.grant))?;
        // The first instance of a rolling operation runs the release command, such as a migration. If it is lost,
        // nobody knows whether that command has run.
        if apps.is_rolling(name)
            && apps.runs_current_definition(name, silent)
            && apps.is_release_command_due(name)
        {
            return Some(fail_operation(apps, name, FIRST_INSTANCE_LOST));
        }
        Some(step_change(
            name,
            application,
            Step::Instance(silent.grant.node, InstanceStep::Expire),
        ))
    }

    /// Returns the change that is due while it is no machine's turn: the turn of the next outdated instance or, if none
    /// is left, the success of the rolling operation.
    fn begin_turn_or_pass(
        apps: &Applications,
        name: &str,
        application: &Application,
        instances: &Instances,
    ) -> Option<ApplicationChange> {
        let runs_current_definition =
            |instance: &Instance| apps.runs_current_definition(name, instance);
        // No turn begins while an instance of the current definition is still starting.
        let is_starting =
            |instance: &Instance| runs_current_definition(instance) && !instance.grant.is_ready;
        if instances.by_node.values().any(is_starting) {
            return None;
        }
        // Instances that are not ready go first. The active one goes last, so that the floating address moves at most
        // once.
        let outdated =
            instances.by_node.values().filter(|instance| !runs_current_definition(instance));
        let next = outdated.min_by_key(|instance| {
            (instance.grant.is_ready, instances.active == Some(instance.grant.node))
        });
        let Some(node) = next.map(|instance| instance.grant.node) else {
            let has_passed = apps.is_rolling(name) && !instances.by_node.is_empty();
            return has_passed.then(|| apps.operation_change(name, OperationStep::Pass));
        };
        // The last instance that works is not given up for a definition that fails on the other machines.
        let is_last_that_works = !application.failures.is_empty() && instances.ready().eq([node]);
        if is_last_that_works {
            return None;
        }
        Some(step_change(name, application, Step::Instance(node, InstanceStep::BeginTurn)))
    }

    /// Returns for how long the machine whose turn it is has been vacant, and records when that began. Returns `None` if it
    /// has an instance, or there is no turn.
    fn track_vacancy(
        &mut self,
        now: Duration,
        name: &str,
        instances: &Instances,
    ) -> Option<Duration> {
        if instances.turn.is_none_or(|node| instances.by_node.contains_key(&node)) {
            self.vacant_since.remove(name);
            return None;
        }
        let since = *self.vacant_since.entry(name.to_owned()).or_insert(now);
        // The time before this leader's election, or before it last lacked a quorum, does not count.
        Some(now.saturating_sub(since.max(self.timers_start)))
    }
}
