//! What the leader does about a report of a *standby*: a guard whose node has no *grant*, the right to run the
//! application.
//!
//! A *guard* supervises the *instance* (the application's processes) on one machine, and sends a [`Report`] again and
//! again. The leader's [`Scheduler`] compares it with the [`Application`], which is the state in the Raft log, and
//! returns a [`Decision`]. `Change` commits one [`Step`] to the log, and then has the same report handled again. `Wait`
//! leaves the node without a grant, and `Fence` is explained below.
//!
//! [`Scheduler::handle_standby_report`] stops at the first of these steps that is not done yet:
//!
//! 1. The guard has the approved *definition*, which describes what the guards run, and the same options as the log.
//! 2. The log *lists* the guard as able to run the application, or does not list one that is shutting down.
//! 3. If the node's last grant has expired, the log stops blocking its writes.
//! 4. The scheduler chooses this guard to run the application.
//! 5. The log gives its node the grant.
//!
//! Steps 3 and 5 let the node write, so an earlier instance there must be unable to. The node therefore first *fences*
//! the files that are open in the application's directory, which makes their handles unusable for writing. It confirms
//! that in its next report, with the id of the first transaction that cannot stem from those handles.
//!
//! Most applications run on one machine at a time, and have one `application.grant`. An application that runs on every
//! machine has `application.instances` instead, with a grant for each machine.

use std::time::Duration;

use super::{
    Availability, Decision, FenceConfirmation, REPORT_AGE_MAX, Report, Scheduler, backoff,
    step_change,
};
use crate::cluster::applications::operation::{Exposure, Operation, OperationStep};
use crate::cluster::applications::{
    Application, Applications, Conflict, Goal, InstanceStep, Move, Step, trials,
};
use litefs_py_base::NodeId;
use litefs_py_base::applications::InstanceReport;

/// After a change of its definition, an application waits this long for its previous machine, even if another one is
/// ready sooner.
const PREVIOUS_MACHINE_DELAY: Duration = Duration::from_millis(700);

impl Scheduler {
    /// Handles the report of a guard without a grant.
    pub(super) fn handle_standby_report(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        report: &Report,
    ) -> Result<Decision, Conflict> {
        // 1. The definition and the options.
        if apps.is_outdated(&report.name, report.revision) {
            self.record_report(now, report, Availability::Unavailable);
            return Ok(Decision::Wait);
        }
        if let Some(option) = report.first_differing_option(application) {
            // The log takes the guard's options if no other machine has a guard. Otherwise the guard gets an error.
            return Self::adopt_options(apps, application, report, option);
        }

        // A machine that may still have processes of the application gets no grant, because they could write under it.
        // Nor does a node that is not fit, which means that it is read-only or behind the log.
        let is_idle = matches!(report.instance, InstanceReport::Idle { .. });
        let availability = if is_idle && report.is_fit {
            Availability::Available
        } else {
            Availability::Unavailable
        };
        self.record_report(now, report, availability);

        // 2. The list of guards.
        let propose = |step| Decision::Change(step_change(&report.name, application, step));
        if report.is_leaving {
            let is_listed = application.guards.contains_key(&report.node);
            return Ok(if is_listed { propose(Step::Leave(report.node)) } else { Decision::Wait });
        }
        if let Some(step) = self.step_to_update_list(now, apps, application, report) {
            return Ok(propose(step));
        }

        // 3. The block on the node's writes ends once the instance of its expired grant is gone.
        if is_idle && application.has_blocked_writes(report.node) {
            return Ok(match valid_confirmation(application, report) {
                Some(confirmation) => propose(Step::UnblockWrites(confirmation.first_transaction)),
                None => Decision::Fence,
            });
        }

        // 4. The choice, and 5. the grant.
        let may_start = application.goal == Goal::Run
            && match &application.instances {
                Some(instances) => {
                    self.may_start_instance(now, apps, application, instances, report)
                }
                None => self.may_take_over(now, apps, application, report),
            };
        Ok(if may_start {
            Self::advance_to_grant(apps, application, report)
        } else {
            Decision::Wait
        })
    }

    /// Returns the step that brings the log's list of guards up to date for this guard, if it needs one.
    fn step_to_update_list(
        &self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        report: &Report,
    ) -> Option<Step> {
        let listed = application.guards.get(&report.node);
        if self.should_be_listed(now, apps, application, report) {
            (listed != Some(&report.guard)).then(|| Step::Join(report.node, report.guard.clone()))
        } else {
            listed.is_some().then_some(Step::Leave(report.node))
        }
    }

    /// Whether this standby belongs on the log's list of guards. A machine with a *fault*, which is trouble with its
    /// disk or with the application's floating IP address, is listed only as the last resort.
    fn should_be_listed(
        &self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        report: &Report,
    ) -> bool {
        if !report.has_fault() {
            return true;
        }
        if let Some(instances) = &application.instances {
            // As one of several instances, a machine is useful without the floating address. With a faulty disk, it is
            // wanted only while no instance is ready.
            return !report.has_disk_fault || instances.ready().next().is_none();
        }
        let name = &report.name;
        // The last resort is needed if nobody runs the application, and no node without a fault could.
        let best = || self.best_node(now, apps, name);
        application.grant.is_none() && best().is_none_or(|best| self.has_fault(name, best))
    }

    /// Whether this guard gets the grant of an application that runs on one machine at a time. It changes only the
    /// scheduler's note of how long the application has been without a grant.
    fn may_take_over(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        Report { name, node, revision, .. }: &Report,
    ) -> bool {
        if application.grant.is_some() || !self.is_best_node(now, apps, name, *node) {
            return false;
        }
        // A node on which the application has failed before may try again only after a pause.
        if application.failures_on(*node) > 0 {
            let time_without_grant = self.track_time_since_grant_change(now, name, application);
            if time_without_grant < backoff(application.failure_count()) {
                return false;
            }
        }
        // A guard that was started by hand has no definition, and so never waits for one to be installed.
        let has_definition = revision.is_some();
        !(has_definition && self.awaits_previous_machine(now, name, application, *node))
    }

    /// Whether the node `asking` should leave the grant to the machine on which the application ran before.
    ///
    /// A new definition takes all guards off the list, and each returns when it has installed it. If the previous
    /// machine's guard is alive but not listed yet, `asking` waits for up to [`PREVIOUS_MACHINE_DELAY`], so that an update
    /// does not move the application.
    fn awaits_previous_machine(
        &self,
        now: Duration,
        name: &str,
        application: &Application,
        asking: NodeId,
    ) -> bool {
        // Stopping an application plans a "move" back to the machine on which it ran.
        let Some(Move { to: previous, .. }) = application.planned_move else { return false };
        let is_alive = self
            .last_report(name, previous)
            .is_some_and(|report| now.saturating_sub(report.received_at) <= REPORT_AGE_MAX);
        let asking_available_for = self.available_for(now, name, asking).unwrap_or_default();
        is_alive
            && !application.guards.contains_key(&previous)
            && asking_available_for < PREVIOUS_MACHINE_DELAY
    }

    /// Returns the next decision for a guard that has been chosen for a grant.
    fn advance_to_grant(
        apps: &Applications,
        application: &Application,
        report: &Report,
    ) -> Decision {
        let name = &report.name;
        let propose = |step| Decision::Change(step_change(name, application, step));
        // An *operation* is an update, a rollback or a restore. Its result is on *trial* until it has passed its first
        // health check.
        let trial = apps.operation(name).filter(|operation| operation.is_on_trial());
        if let Some(operation) = trial
            && let Some(step) = Self::step_before_trial_grant(application, operation, report)
        {
            return Decision::Change(apps.operation_change(name, step));
        }
        let Some(confirmation) = valid_confirmation(application, report) else {
            return Decision::Fence;
        };
        if !application.runs_on_every_machine() {
            return propose(Step::Grant(confirmation.first_transaction));
        }
        // Of the instances on all machines, only the *active* one runs the services that must exist once in the
        // cluster. An instance on trial is made the active one, so that the trial covers those services too.
        let step = InstanceStep::Grant {
            first_transaction: confirmation.first_transaction,
            definition: report.definition.clone(),
            is_active: trial.is_some(),
        };
        propose(Step::Instance(report.node, step))
    }

    /// Returns what the log has to record before an application on trial gets a grant: that the trial has failed, or its
    /// *exposure*, which is whether clients can reach the instance. Returns `None` if it may get the grant now.
    fn step_before_trial_grant(
        application: &Application,
        operation: &Operation,
        report: &Report,
    ) -> Option<OperationStep> {
        if let Some(why) = trials::failure(operation, application) {
            return Some(OperationStep::Fail { why });
        }
        // The log keeps the furthest exposure so far: `NotStarted`, then `Held` (clients are held back), then `Exposed`.
        let exposure =
            if report.can_hold_back_clients { Exposure::Held } else { Exposure::Exposed };
        (exposure > operation.exposure).then_some(OperationStep::RaiseExposure(exposure))
    }
}

/// Returns the node's confirmation that it has fenced its open files, unless the application has changed since. Both
/// `index` fields name the application's last change in the log: at the time of the fence, and now.
fn valid_confirmation(application: &Application, report: &Report) -> Option<FenceConfirmation> {
    report.fence_confirmation.filter(|confirmation| confirmation.index == application.index)
}
