//! The report that a guard sends to the leader twice a second, and the leader's first look at it.
//!
//! A *guard* supervises the *instance* (the processes) of one application on one machine. It may run the instance only
//! while the Raft log gives its node a *grant*. The index of that log entry is the grant's *epoch*.
//! [`Scheduler::handle_report`] turns each [`Report`] into a [`Decision`]. It creates an application that the log lacks,
//! and leaves other reports to [`super::holder`] if the guard has a grant, and to [`super::standby`] if it has none. Both
//! call [`Scheduler::adopt_options`] if the guard's options differ from those in the log.
//!
//! Before a node gets a grant, it *fences* the files that are open in the application's directory: it makes their
//! handles unusable for writing, in case an earlier instance has left some.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Scheduler, every_machine, step_change};
use crate::cluster::applications::{
    Application, ApplicationChange, Applications, Conflict, GuardInfo, Step,
};
use litefs_py_base::applications::{ApplicationOptions, GuardAnswer, InstanceReport};
use litefs_py_base::{NodeId, TransactionId};

/// A node's statement that it has fenced all open files in the application's directory, so that no earlier instance
/// writes again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FenceConfirmation {
    /// [`Application::index`], the application's last change in the log, at the time when the node fenced the files.
    pub index: u64,
    /// The node's next transaction. Neither it nor any later one was made through the fenced files.
    #[serde(rename = "first")]
    pub first_transaction: TransactionId,
}

/// A guard's report, as its node passes it on.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "they are independent, and other nodes read them by name"
)]
pub struct Report {
    /// The name of the application.
    pub name: String,
    pub node: NodeId,
    pub options: ApplicationOptions,
    /// Whether the application runs on every machine at once.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub every_machine: bool,
    /// What the log is to record about the guard.
    pub guard: GuardInfo,
    /// Whether an instance runs on the guard's machine, and under which grant.
    pub instance: InstanceReport,
    /// Whether the guard is shutting down.
    pub is_leaving: bool,
    /// Whether the node may write, and is up to date.
    pub is_fit: bool,
    /// Whether clients could not reach the application's floating IP address on this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cut_off: bool,
    /// Whether the node's disk is slow, fails, or lacks room.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_disk_fault: bool,
    /// How long `has_disk_fault` has had its present value, whether true or false. A new leader cannot know that.
    #[serde(default)]
    pub disk_steady_ms: u64,
    /// The node's answer to [`Decision::Fence`].
    #[serde(rename = "fenced")]
    pub fence_confirmation: Option<FenceConfirmation>,
    /// The applications that have to run on the same machine.
    #[serde(rename = "with", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub tied_to: BTreeSet<String>,
    /// The revision of the guard's definition, the description of what it runs. Each approved change raises it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The id of the guard's definition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub definition: Option<String>,
    /// Whether the guard can keep all clients from an updated instance until that has passed its health check.
    #[serde(rename = "holds_clients", default, skip_serializing_if = "std::ops::Not::not")]
    pub can_hold_back_clients: bool,
    /// A path outside the mount at which the instance keeps data, which a move would leave behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<String>,
}

impl Report {
    /// Whether the machine has a *fault*: it could run the application, but should only if no other machine can.
    pub(super) fn has_fault(&self) -> bool {
        self.is_cut_off || self.has_disk_fault
    }

    /// Returns the first command-line option in which the guard differs from the application in the log.
    pub(super) fn first_differing_option(&self, application: &Application) -> Option<&'static str> {
        let has_other_mode = self.every_machine != application.runs_on_every_machine();
        let mode_flag = has_other_mode.then_some("--every-machine");
        application.options.first_difference(&self.options).or(mode_flag)
    }

    /// Builds the leader's answer to this report. `epoch` is that of the grant that the leader has renewed.
    pub fn answer(
        &self,
        apps: &Applications,
        epoch: Option<u64>,
        approved_revision: Option<u64>,
    ) -> GuardAnswer {
        let application = apps.get(&self.name);
        let answer = GuardAnswer {
            epoch,
            is_ending: application
                .is_some_and(|application| application.must_give_up_grant_on(self.node)),
            index: application.map_or(0, |application| application.index),
            // This tells the guard to keep clients from its instance, as during the first start after an update.
            is_on_trial: apps.withholds_clients(&self.name, self.node, self.revision),
            revision: approved_revision,
            ..GuardAnswer::default()
        };
        every_machine::add_instance_state(apps, self, answer)
    }
}

/// What the leader has to do about a guard's report.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Decision {
    /// Commit this change, and then pass the same report to [`Scheduler::handle_report`] again.
    Change(ApplicationChange),
    /// The node has to fence its open files, and report again.
    Fence,
    /// The grant of this epoch is renewed, provided that a quorum confirms this leader afterwards.
    Renew(u64),
    /// The node has no grant.
    Wait,
}

impl Scheduler {
    /// Decides what follows from a guard's report. The first report for an unknown application creates it.
    pub fn handle_report(
        &mut self,
        now: Duration,
        apps: &Applications,
        report: &Report,
    ) -> Result<Decision, Conflict> {
        let name = &report.name;
        let Some(application) = apps.get(name) else {
            return Self::create_application(apps, report);
        };
        // The guard has had a grant that this log does not know, so the cluster was restored or recovered since.
        if let InstanceReport::Idle { last_epoch, .. } = report.instance
            && last_epoch > application.index
        {
            return Err(Conflict::History);
        }
        // A guard that leaves may have an outdated definition, so the ties that it names do not count.
        if !report.is_leaving {
            self.ties.record(name, &report.tied_to);
        }

        match application.grant_on(report.node) {
            Some(grant) => self.handle_holder_report(now, apps, application, grant, report),
            None => self.handle_standby_report(now, apps, application, report),
        }
    }

    /// Handles a report about an application that the log does not have yet.
    fn create_application(apps: &Applications, report: &Report) -> Result<Decision, Conflict> {
        if report.is_leaving {
            return Ok(Decision::Wait);
        }
        apps.check_options(&report.name, &report.options)?;
        let step = Step::Configure(report.options.clone());
        // The base 0 makes the log refuse the change if the application exists by then.
        Ok(Decision::Change(ApplicationChange::Step { name: report.name.clone(), base: 0, step }))
    }

    /// Handles the report of a guard whose command-line option `flag` differs from the application in the log. The log
    /// takes the guard's options, but only if no other machine has a guard for the application.
    pub(super) fn adopt_options(
        apps: &Applications,
        application: &Application,
        report: &Report,
        flag: &'static str,
    ) -> Result<Decision, Conflict> {
        if application.guards.keys().any(|node| *node != report.node) {
            return Err(Conflict::Options(flag));
        }
        apps.check_options(&report.name, &report.options)?;
        // The options change only while no node has a grant. One can be left from the guard that this one replaces.
        if application.is_granted() {
            return Ok(Decision::Wait);
        }
        let step = if application.options == report.options {
            // Only the flag `--every-machine` differs.
            Step::EveryMachine(report.every_machine)
        } else {
            Step::Configure(report.options.clone())
        };
        Ok(Decision::Change(step_change(&report.name, application, step)))
    }
}
