//! Serves the grants of one guard, and releases each or passes it on.
//!
//! A [`Guard`] supervises one application on one machine. It runs the application only under a *grant*, a permission of
//! the cluster's leader, whose serial number is its *epoch*. The guard talks to the leader only through its
//! `heartbeat`, which keeps sending the present `report`. Each answer is a [`Renewal`], and names an epoch while this
//! machine has the grant.
//!
//! For each grant, [`Guard::serve_grants`] lets a [`Supervisor`] run the application. Afterwards one of two things
//! happens:
//!
//! - Normally the guard *releases* the grant, by reporting that it is idle ([`Guard::release`]). It does so only when
//!   no process of the application is left, because the leader may then start the application elsewhere.
//! - If the application runs on every machine, and the guard exits only for an update, the grant goes on. The next guard
//!   in the same process *inherits* it ([`Guard::epoch_for_next_guard`]).
//!
//! [`Guard::leave`] tells the leader of an exit. The two `address_held_by_*` methods say whether the guard or the
//! supervisor removes the application's floating IP address. At most one of them returns it.

use std::sync::Arc;

use super::Guard;
use crate::address::FloatingAddress;
use crate::health::ProbeSources;
use crate::heartbeat::{Renewal, one_line};
use crate::holding;
use crate::payload::Payload;
use crate::supervisor::Supervisor;
use litefs_py_base::applications::{GuardReport, InstanceReport};

impl Guard {
    /// Serves one grant after the other: first that of `inherited_epoch` if there is one, and then each whose epoch is
    /// above `last_epoch`. When the guard has to exit, it returns the last epoch that it has served.
    pub(super) async fn serve_grants(
        &self,
        payload: &Arc<Payload>,
        mut last_epoch: u64,
        inherited_epoch: Option<u64>,
    ) -> u64 {
        // Why the application has failed here under the last grant. The leader gets this when that grant is released.
        let mut failure = None;
        if let Some(epoch) = inherited_epoch {
            // A new guard first inspects this machine for *obstacles*, reasons why the application could not start
            // here. If it finds one, the inherited grant fails without a start.
            self.until_inspected().await;
            failure = match self.reported_obstacle() {
                Some(obstacle) => Some(obstacle),
                None => self.supervise(payload, epoch).await,
            };
            last_epoch = epoch;
        }
        loop {
            // A grant that the next guard takes over must not be released.
            if failure.is_none() && self.epoch_for_next_guard().is_some() {
                return last_epoch;
            }
            self.report_whether_ports_can_close(payload);
            self.release(last_epoch, failure);
            let Some(epoch) = self.until_granted_after(last_epoch).await else { return last_epoch };
            failure = self.supervise(payload, epoch).await;
            last_epoch = epoch;
        }
    }

    /// Waits for a grant with an epoch above `last_epoch`. Returns `None` if the guard has to exit first.
    async fn until_granted_after(&self, last_epoch: u64) -> Option<u64> {
        let is_new =
            |renewal: &Renewal| renewal.answer.epoch.is_some_and(|epoch| epoch > last_epoch);
        self.until_answer(is_new).await?.answer.epoch
    }

    /// Tells the leader whether a firewall here could keep clients away from an updated application during its *trial*,
    /// the time until its first health check. Only then can a failed update be rolled back with its data, without
    /// losing a client's writes.
    fn report_whether_ports_can_close(&self, payload: &Payload) {
        let can_close_ports =
            holding::obstacle_to_trial(&self.settings, payload, payload.mode.observation())
                .is_none();
        self.heartbeat.update_findings(|findings| findings.can_close_ports = can_close_ports);
    }

    /// Runs the `payload` (the command, units or Compose project) for one grant. Returns why it has failed, if it has.
    async fn supervise(&self, payload: &Arc<Payload>, epoch: u64) -> Option<String> {
        let supervisor = Supervisor {
            settings: Arc::clone(&self.settings),
            payload: Arc::clone(payload),
            heartbeat: &self.heartbeat,
            forwarder: &self.forwarder,
            address: self.address_held_by_supervisor(),
            is_stopping: &self.is_stopping,
            signals: &self.signals,
            open_files_limit: self.open_files_limit,
            epoch,
            closed_ports: tokio::sync::Mutex::default(),
            probe_sources: ProbeSources::default(),
        };
        supervisor.run().await.map(|why| one_line(&why))
    }

    /// The floating IP address, if this machine keeps it even while the application is down here. It does so if it can
    /// forward the clients of `--listen` to other machines.
    pub(super) fn address_held_by_guard(&self) -> Option<&FloatingAddress> {
        if self.settings.forwards_to_other_instances() { self.address.as_ref() } else { None }
    }

    /// The floating IP address, if it is added and removed together with the application's processes.
    pub(super) fn address_held_by_supervisor(&self) -> Option<&FloatingAddress> {
        if self.settings.forwards_to_other_instances() { None } else { self.address.as_ref() }
    }

    /// Releases the grant: tells the leader that no process and no address of this epoch or an earlier one is left.
    /// `failure` says why the application has failed here, if it has.
    pub(super) fn release(&self, last_epoch: u64, failure: Option<String>) {
        if let Some(address) = self.address_held_by_guard()
            && let Err(error) = address.remove()
        {
            tracing::warn!("{error}");
        }
        self.heartbeat.set_instance(InstanceReport::Idle { last_epoch, failure });
    }

    /// The *obstacle* that the guard is reporting, if any: the reason why the application could not start here.
    pub(super) fn reported_obstacle(&self) -> Option<String> {
        self.heartbeat.report.borrow().obstacle.clone()
    }

    /// Waits for the result of the first inspection of this machine.
    async fn until_inspected(&self) {
        let is_inspected = |report: &GuardReport| {
            // A new guard reports `is_leaving` although it does not exit, so that it gets no grant before the machine
            // is inspected. The inspection then either clears that flag or reports an obstacle.
            let accepts_grants = !report.is_leaving;
            accepts_grants || report.obstacle.is_some()
        };
        // The sender lives as long as `self`.
        let _ = self.heartbeat.report.subscribe().wait_for(is_inspected).await;
    }

    /// Tells the leader that the guard exits, and returns when the leader has confirmed that it holds no grant. It also
    /// releases a grant that arrives meanwhile.
    pub(super) async fn leave(&self, mut last_epoch: u64) {
        self.heartbeat.report.send_modify(|report| {
            report.is_leaving = true;
            report.obstacle = None;
        });
        loop {
            // Wait for an answer to a report that announces the exit, and that has either no grant or a new one.
            let is_decisive = |renewal: &Renewal| {
                renewal.report.is_leaving
                    && renewal.answer.epoch.is_none_or(|epoch| epoch > last_epoch)
            };
            let Some(epoch) = self.heartbeat.until_renewal(is_decisive).await.answer.epoch else {
                return;
            };
            last_epoch = epoch;
            self.heartbeat.set_instance(InstanceReport::Idle { last_epoch, failure: None });
        }
    }
}
