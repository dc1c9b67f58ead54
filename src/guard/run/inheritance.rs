//! Passes a grant, the leader's permission to run the application, from one guard to the next in the same process.
//!
//! An update of the application ends its guard, and starts another. If the application runs on every machine, the
//! grant is not released in between, but renewed by a [`KeptGrant`]. The next guard *inherits* it.

use super::Guard;
use crate::guard_process::GuardProcess;
use crate::kept_grant::KeptGrant;
use litefs_py_base::applications::InstanceReport;

/// Takes the grant that the previous guard of this process has left, if any, and returns its epoch.
pub(super) async fn inherit_grant(process: &mut GuardProcess) -> Option<u64> {
    Some(process.kept_grant.take()?.pass_on().await)
}

impl Guard {
    /// Ends this guard, and keeps its grant alive if the next guard inherits it.
    pub(super) fn into_kept_grant(self) -> Option<KeptGrant> {
        let epoch = self.epoch_for_next_guard()?;
        let Self { settings, heartbeat, forwarder, address, .. } = self;
        Some(KeptGrant::keep(epoch, settings.node.clone(), heartbeat, forwarder, address))
    }

    /// The epoch of the grant that the next guard inherits. Returns `None` if the grant has to be released, or if this
    /// guard is not exiting.
    pub(super) fn epoch_for_next_guard(&self) -> Option<u64> {
        let InstanceReport::Running { epoch, .. } = self.heartbeat.report.borrow().instance else {
            return None;
        };
        // A guard stops only for a signal or for an update.
        let is_being_replaced = *self.is_stopping.borrow() && !self.is_signalled.get();
        // The *active* machine is the one with the floating address. Without `--listen`, its clients connect straight to
        // the local instance, which is down between the two guards, and cannot be forwarded elsewhere. So the grant has
        // to end, which moves the address to a machine that serves them.
        let has_direct_clients = self.address_held_by_supervisor().is_some()
            && self.heartbeat.last_answer_says(|answer| answer.is_active);
        let is_still_granted = self
            .heartbeat
            .last_answer_says(|answer| answer.epoch == Some(epoch) && !answer.is_ending);
        let keeps_grant = self.settings.every_machine
            && is_being_replaced
            && is_still_granted
            && !has_direct_clients;
        keeps_grant.then_some(epoch)
    }
}
