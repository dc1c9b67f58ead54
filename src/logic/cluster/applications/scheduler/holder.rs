//! What the Raft leader does about the report of a machine that runs an application.
//!
//! On each machine, a *guard* process supervises the application's processes, its *instance*, and sends the leader a
//! [`Report`] again and again. It may run the instance only while its node has a *grant*, a lease that the log records
//! and that is known by its number, the *epoch*. A guard with a grant is a *holder*.
//!
//! The [`Scheduler`] is the leader's memory of those reports, and `apps` is what the log says of all applications. The
//! scheduler does no I/O. It answers with a [`Decision`]: `Renew` extends the lease, `Wait` does not, and `Change`
//! makes the caller commit a change to the log and then pass the same report in again.
//!
//! [`Scheduler::handle_holder_report`] takes the first case that applies:
//!
//! 1. Clients can reach an instance from which the log says they are held back: correct the log ([`reveals_exposure`]).
//! 2. The instance has stopped: end the grant.
//! 3. The guard's command-line options differ from those in the log: fail, or stop renewing.
//! 4. Otherwise [`Scheduler::renew_grant`]. If the instance has become *ready* (it passes its health check) or has
//!    ceased to be, [`decide_on_readiness`] logs that first.
//!
//! An *operation* is an addition, update, rollback or restore that is under way. The instance that it starts is on
//! *trial*: clients are held back until it is ready, so that a failed update can return to the earlier data.

use std::time::Duration;

use super::{Availability, Decision, Report, Scheduler, every_machine, step_change};
use crate::cluster::applications::operation::{Exposure, OperationStep};
use crate::cluster::applications::{Application, Applications, Conflict, Grant, Step};
use litefs_py_base::applications::InstanceReport;
use litefs_py_base::releases::OperationPhase;

impl Scheduler {
    /// Handles the report of a guard that has `grant`.
    pub(super) fn handle_holder_report(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        grant: Grant,
        report: &Report,
    ) -> Result<Decision, Conflict> {
        let name = &report.name;
        if reveals_exposure(apps, report) {
            let step = OperationStep::RaiseExposure(Exposure::Exposed);
            return Ok(Decision::Change(apps.operation_change(name, step)));
        }

        // The holder has stopped its instance, and promises not to use any epoch up to `last_epoch` again. So its grant
        // ends at once, and the next holder need not wait for the lease to run out.
        if let InstanceReport::Idle { last_epoch, failure } = &report.instance
            && *last_epoch >= grant.epoch
        {
            // A failure counts only if it has happened under this grant.
            let failure = if *last_epoch == grant.epoch { failure.clone() } else { None };
            let change = if application.runs_on_every_machine() {
                self.record_report(now, report, Availability::Unavailable);
                every_machine::change_for_stopped_instance(apps, application, report, failure)
            } else {
                step_change(name, application, Step::GiveUpGrant { failure })
            };
            return Ok(Decision::Change(change));
        }

        // The guard was started with another command-line option than the log has. That is an error while other machines
        // have guards. Otherwise the answer is `Wait`, and the log takes the guard's options once the grant has ended.
        if let Some(option) = report.first_differing_option(application) {
            return Self::adopt_options(apps, application, report, option);
        }
        Ok(self.renew_grant(now, apps, application, grant, report))
    }

    /// Renews the grant, unless the log first has to record a change of the instance. It also remembers the report.
    fn renew_grant(
        &mut self,
        now: Duration,
        apps: &Applications,
        application: &Application,
        grant: Grant,
        report: &Report,
    ) -> Decision {
        // The grant's expiry has been proposed. A renewal now would let the instance outlive it.
        if self.expired.contains(&grant.epoch) {
            return Decision::Wait;
        }
        let is_ready = match report.instance {
            InstanceReport::Running { epoch, is_ready } if epoch == grant.epoch => is_ready,
            // The guard has not learnt of its grant yet. The renewal tells it.
            InstanceReport::Idle { .. } => false,
            // The machine may still have processes from another grant.
            InstanceReport::Running { .. } | InstanceReport::Unknown => return Decision::Wait,
        };
        self.record_report(now, report, Availability::Available);
        let name = &report.name;
        // Most applications run on one machine at a time. For one that runs on every machine, the log has an instance
        // for each node, and `every_machine` compares the report with that.
        if let Some(instance) = application.instance_on(report.node) {
            let change = every_machine::change_for_running_instance(
                apps,
                application,
                instance,
                report,
                is_ready,
            );
            return change.map_or(Decision::Renew(grant.epoch), Decision::Change);
        }
        // Remember whether the instance keeps data outside the replicated mount. A move would leave those behind, so
        // the scheduler then does not move the application voluntarily.
        match &report.left_behind {
            Some(path) => self.data_outside_mount.insert(name.clone(), path.clone()),
            None => self.data_outside_mount.remove(name),
        };

        decide_on_readiness(apps, application, grant, report, is_ready)
    }
}

/// Whether clients can reach an instance on trial, although the log says that they are held back. A guard may find that
/// out only during the trial. The log has to be corrected, or a failure would restore the earlier data, and so discard
/// those clients' writes.
fn reveals_exposure(apps: &Applications, report: &Report) -> bool {
    let log_says_clients_are_held = apps
        .operation(&report.name)
        .is_some_and(|operation| operation.is_on_trial() && operation.exposure == Exposure::Held);
    report.instance != InstanceReport::Unknown
        && !report.can_hold_back_clients
        && log_says_clients_are_held
}

/// Logs the readiness of an application's only instance if it has changed, and otherwise renews the grant.
fn decide_on_readiness(
    apps: &Applications,
    application: &Application,
    grant: Grant,
    report: &Report,
    is_ready: bool,
) -> Decision {
    let name = &report.name;
    // The readiness of an instance no longer matters if it has to stop, or if an operation has replaced what it runs.
    let is_about_to_stop =
        application.must_give_up_grant() || apps.is_outdated(name, report.revision);
    if is_ready == grant.is_ready || is_about_to_stop {
        return Decision::Renew(grant.epoch);
    }
    // The readiness has changed. During a trial, the log says that the instance is not ready, so it has just passed its
    // health check. `Step::Ready` would let clients in, so the operation has to end first, with `Pass`.
    match apps.operation(name).map(|operation| operation.phase) {
        Some(OperationPhase::Trial) => {
            Decision::Change(apps.operation_change(name, OperationStep::Pass))
        }
        // The user's command is still comparing a newly added application with the installation that it replaces.
        Some(OperationPhase::Verifying) => Decision::Renew(grant.epoch),
        _ => Decision::Change(step_change(name, application, Step::Ready(is_ready))),
    }
}
