//! Looks for an *obstacle*, a reason why the application could not start on this machine, so that it does not turn out
//! only at a failover.
//!
//! The *guard*, the process that supervises the application, calls [`ObstacleSearch::run_round`] every few seconds, with
//! or without an *instance* (the running application). The [`Inspector`] has what a round works on: the application's
//! `settings`, its `payload` (a command, systemd units or a Compose project), the floating IP `address` that follows it
//! from machine to machine, and the `heartbeat`, the guard's regular report to the leader.
//!
//! A round checks that the application has what it needs to start, that no stranger uses its address, that the
//! software's versions fit, and that its ports are free. The first failure is the obstacle. It also has these effects:
//!
//! - It stops containers of the application that somebody has started without the guard.
//! - The first time, it sets this machine's own old copy of the data aside.
//! - On a machine with an instance, it records the versions of the software.
//! - It reports *notes* for the user, which are hints that keep nothing from running.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::software_versions::{compare_software, record_software};
use super::start_check::{all_needs, check_start};
use super::{Inspector, UndoneChange};
use crate::address::AddressConflict;
use crate::blocking;
use crate::compose::RetireScope;
use crate::error::GuardError;
use crate::heartbeat::one_line;
use crate::needs;
use crate::payload::Payload;
use litefs_py_base::applications::InstanceReport;

/// A check that takes longer may be waiting for a share that is gone.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Docker's proxy keeps the ports of a container for some time after its end.
const PORT_LINGER_TIME: Duration = Duration::from_secs(10);

/// What the search remembers from one round to the next.
#[derive(Default)]
pub struct ObstacleSearch {
    /// Whether an unrelated machine uses the floating address.
    address_conflict: AddressConflict,
    /// When this machine last had an instance.
    last_instance_at: Option<Instant>,
    /// [`prepare_machine`] has succeeded, and is not needed again.
    is_prepared: bool,
}

impl ObstacleSearch {
    /// Runs one round, and returns its obstacle. While a round hangs, the heartbeat reports the hang as an obstacle. If
    /// the round has to stop containers, it describes that in `reverted_change`.
    pub async fn run_round(
        &mut self,
        inspector: &Inspector<'_>,
        instance: &InstanceReport,
        reverted_change: &mut Option<UndoneChange>,
    ) -> Option<GuardError> {
        let heartbeat = inspector.heartbeat;
        let mut inspection = pin!(self.repair_and_check(inspector, instance, reverted_change));
        if let Ok(outcome) = timeout(CHECK_TIMEOUT, &mut inspection).await {
            return outcome.err();
        }
        heartbeat.set_obstacle(Some(&GuardError::Obstacle(
            "a disk or a share that it needs does not answer".into(),
        )));
        inspection.await.err()
    }

    async fn repair_and_check(
        &mut self,
        inspector: &Inspector<'_>,
        instance: &InstanceReport,
        reverted_change: &mut Option<UndoneChange>,
    ) -> Result<(), GuardError> {
        let Inspector { settings, payload, heartbeat, address, .. } = *inspector;
        if let Some(change) = stop_unguarded_containers(payload).await? {
            *reverted_change = Some(change);
        }
        if !self.is_prepared {
            prepare_machine(payload).await?;
            self.is_prepared = true;
        }
        check_start(settings, payload).await?;
        if let Some(address) = address {
            self.address_conflict.check(address, settings, &*heartbeat.node).await?;
        }
        let software_note = check_software(inspector, instance).await?;
        // `dropped_clients` has a note if a firewall drops the connections that the guard forwards.
        let notes = software_note.into_iter().chain(inspector.dropped_clients.note());
        let notes: Vec<_> = notes.map(|note| one_line(&note)).collect();
        heartbeat.update_findings(|findings| findings.notes.clone_from(&notes));
        self.check_ports_free(inspector, instance).await
    }

    /// Fails if the application's ports are in use, unless this machine's own instance has them or has just had them.
    async fn check_ports_free(
        &mut self,
        inspector: &Inspector<'_>,
        instance: &InstanceReport,
    ) -> Result<(), GuardError> {
        if matches!(instance, InstanceReport::Running { .. }) {
            self.last_instance_at = Some(Instant::now());
            return Ok(());
        }
        let may_linger = self.last_instance_at.is_some_and(|at| at.elapsed() <= PORT_LINGER_TIME);
        let port_check = if may_linger {
            Ok(())
        } else {
            let mut port_needs = all_needs(inspector.settings, inspector.payload);
            port_needs.retain(needs::Need::is_used_by_instance);
            needs::ensure_met(port_needs, None).await
        };
        // The result does not count if an instance has begun meanwhile, which may have had the ports.
        if inspector.heartbeat.report.borrow().instance != *instance {
            self.last_instance_at = Some(Instant::now());
            return Ok(());
        }
        port_check
    }
}

/// With an instance, records the versions of the software. Without one, compares them with the record, which may yield
/// a note.
async fn check_software(
    inspector: &Inspector<'_>,
    instance: &InstanceReport,
) -> Result<Option<String>, GuardError> {
    let payload = Arc::clone(inspector.payload);
    let settings = Arc::clone(inspector.settings);
    let instance = instance.clone();
    blocking::check("compare the settings", move || match instance {
        InstanceReport::Running { is_ready, .. } => {
            record_software(&settings, &payload, is_ready).map(|()| None)
        }
        _ => compare_software(&settings, &payload),
    })
    .await
}

/// Stops the containers of a Compose project that somebody has started without the guard, and describes them if any.
async fn stop_unguarded_containers(payload: &Payload) -> Result<Option<UndoneChange>, GuardError> {
    let Some(project) = payload.project() else { return Ok(None) };
    // If `app add` has taken the project over, this machine's old data is set aside, and no container can write to it.
    let is_old_data_set_aside = payload.takeover_directory.is_some();
    let stopped = project.retire_unguarded(RetireScope::Running, is_old_data_set_aside).await?;
    if stopped.is_empty() {
        return Ok(None);
    }
    let text = format!(
        "Compose has started {} without the guard, which has stopped that",
        stopped.join(", ")
    );
    let advice = if is_old_data_set_aside { "" } else { "; see what it wrote to the local disk" };
    Ok(Some(UndoneChange { description: text + advice, at: Instant::now() }))
}

/// Takes the steps that are needed only once. It sets this machine's own copies of the data aside, and tests that a
/// container can be made of each image. Both do nothing unless `app add` has taken the application over.
async fn prepare_machine(payload: &Payload) -> Result<(), GuardError> {
    payload.set_aside_own_files().await?;
    if let Some(project) = payload.project()
        && payload.mode.policy().replaces_original
    {
        project.check_usable().await?;
    }
    Ok(())
}
