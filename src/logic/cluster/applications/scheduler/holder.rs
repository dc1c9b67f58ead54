//! What the leader does about a report of a *holder*: a guard whose node has a *grant*, the right to run the
//! application. Each grant is known by its number, the *epoch*.
//!
//! A *guard* supervises the *instance* (the application's processes) on one machine. Each report of a holder renews its
//! grant, until it reports that the instance has stopped. The log also learns here when the instance becomes *ready*,
//! which means that it passes its health check.
//!
//! An *operation* is an update, rollback or restore that is under way. The instance that it starts is on *trial*:
//! clients are held back until it is ready for the first time.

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

        // The holder has stopped its instance, and gives up its grant. The next grant then need not wait for the lease.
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
        // have guards. Otherwise the log takes the guard's options once the grant has ended.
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
        // Only an application that runs on every machine has its instances in the log.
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
        // Data outside the mount keep the application from being moved voluntarily.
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
    let is_about_to_stop =
        application.must_give_up_grant() || apps.is_outdated(name, report.revision);
    if is_ready == grant.is_ready || is_about_to_stop {
        return Decision::Renew(grant.epoch);
    }
    // `Step::Ready` lets clients in, so an operation has to end first. Until then the grant is not ready, so the change
    // can only be that the instance has become ready.
    match apps.operation(name).map(|operation| operation.phase) {
        Some(OperationPhase::Trial) => {
            Decision::Change(apps.operation_change(name, OperationStep::Pass))
        }
        // The user's command is still comparing a newly added application with the installation that it replaces.
        Some(OperationPhase::Verifying) => Decision::Renew(grant.epoch),
        _ => Decision::Change(step_change(name, application, Step::Ready(is_ready))),
    }
}
