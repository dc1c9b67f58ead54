//! What the rest of the node does with the application instances on this machine: connect clients to them, restart
//! them, and end them when the node stops.
//!
//! An *instance* is a running application. It runs under a *grant* from the Raft leader, whose number is its *epoch*.
//! The node never touches an instance itself. It learns the instance's state from the reports of its *guard*, the
//! process that supervises it, and gives orders in the answers to those reports.
//!
//! [`Guards`] is the node's state for all guards on this machine. `by_name` has each guard's last report, and
//! `coordinator.applications()` has the grants as the Raft log knows them. The methods here serve three purposes:
//!
//! - **Clients.** [`Guards::instance_port`] says where to connect one, and [`Guards::barrier`] waits until the instance
//!   would see all earlier commits.
//! - **Restarts.** [`Guards::request_restart`] puts a random id into `restarts`, from which the answers to the guard
//!   take it. [`Guards::has_restarted`] looks for that id in the guard's report.
//! - **The node's stop.** [`Guards::stop_instances`] sets `is_mount_ending`, so that each guard is told to stop.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::{ForEpoch, Guards, LocalGuard, Result};
use crate::applications::messages::unavailable;
use litefs_py_base::applications::{ApplicationError, ClientSources, InstanceReport};
use litefs_py_mesh::client_source::DroppedClients;
use litefs_py_mesh::open_requests::RequestTracker;

/// How long a new client waits until this node has applied all commits. After that, it is sent elsewhere or waits again.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping node waits for its instances. This covers a guard's default `--stop-timeout`, and leaves time for
/// the rest of the stop within the 30 s that the node's systemd unit and its Compose file allow.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What the node needs in order to connect a client that another node has forwarded to an instance on this machine.
pub struct InstancePort {
    pub address: SocketAddr,
    /// How the client's own address can be used as the source of the connection, if at all.
    pub sources: Option<ClientSources>,
    /// The networks whose clients cannot keep their own address, because a firewall drops such connections.
    pub dropped_clients: Arc<DroppedClients>,
    /// Counts this connection among the instance's open requests.
    pub tracker: RequestTracker,
}

impl Guards {
    /// Returns where the instance of `epoch` listens, if it runs here and takes new clients. The epoch is checked so
    /// that no client reaches an instance of another one. `port_index` selects one of the application's ports.
    pub fn instance_port(&self, name: &str, epoch: u64, port_index: usize) -> Option<InstancePort> {
        let applications = self.coordinator.applications();
        let is_ending = applications.get(name)?.must_give_up_grant_on(self.context.peers.own_id());
        let is_granted = applications.node_of_epoch(name, epoch).is_some();
        if is_ending || !is_granted {
            return None;
        }
        let ready = InstanceReport::Running { epoch, is_ready: true };
        let guards = self.by_name.lock();
        let LocalGuard { last_report, requests, dropped_clients, .. } = guards.get(name)?;
        // A guard closes the ports while a new release is being tested, and before it stops its instance.
        if last_report.instance != ready || last_report.has_closed_ports() {
            return None;
        }
        // `to` is the address of the first port, and `further_to` has those of the others.
        let mut addresses = last_report.to.iter().chain(&last_report.further_to);
        let address = addresses.nth(port_index)?.parse().ok()?;
        Some(InstancePort {
            address,
            sources: last_report.sources.clone(),
            dropped_clients: Arc::clone(dropped_clients),
            tracker: requests.track(),
        })
    }

    /// The port that the application's guard has last reported.
    pub fn port_of(&self, name: &str) -> Option<u16> {
        self.by_name.lock().get(name)?.last_report.port
    }

    /// Waits until readers on this node see all that was committed in an application's directory before the call. A
    /// client then finds what it has written through the instance of another machine.
    pub async fn barrier(&self, name: &str) -> Result<()> {
        let applications = self.coordinator.applications();
        let application =
            applications.get(name).ok_or_else(|| ApplicationError::Unknown(name.to_owned()))?;
        // Wait for the Raft log, then for the directory's databases, and then for the kernel's cache of ordinary files.
        let catch_up = async {
            let visibility = self.context.databases.visibility();
            let index = visibility
                .until_applied(BARRIER_TIMEOUT)
                .await
                .map_err(|error| unavailable(&error))?;
            visibility.until_directory_shows(&application.options.directory, index).await;
            self.files.cache.until_cache_is_current().await.map_err(|error| unavailable(&error))
        };
        timeout(BARRIER_TIMEOUT, catch_up)
            .await
            .map_err(|_| unavailable("this node is behind its leader"))?
    }

    /// Puts a new restart id into the answers to the guard, which then restarts the instance of `epoch`.
    pub fn request_restart(&self, name: &str, epoch: u64) {
        self.restarts.lock().insert(name.to_owned(), ForEpoch { epoch, value: rand::random() });
    }

    pub(super) fn requested_restart(&self, name: &str, epoch: u64) -> Option<u32> {
        self.restarts
            .lock()
            .get(name)
            .filter(|restart| restart.epoch == epoch)
            .map(|restart| restart.value)
    }

    /// Whether an instance is ready that was started after the last [`Self::request_restart`]. A guard's report repeats the
    /// id of the last restart that it has carried out.
    pub fn has_restarted(&self, name: &str, epoch: u64) -> bool {
        let requested = self.requested_restart(name, epoch);
        self.by_name.lock().get(name).is_some_and(|LocalGuard { last_report, .. }| {
            last_report.instance == InstanceReport::Running { epoch, is_ready: true }
                && last_report.findings.as_ref().and_then(|findings| findings.restart) == requested
        })
    }

    /// Tells the guards to end their instances, and waits until this node's grants are released. The node gets no new
    /// one, because it is stopping.
    pub async fn stop_instances(&self) {
        // The answers to the guards' reports pass this on.
        self.is_mount_ending.store(true, Ordering::Relaxed);
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while let Some(application) = self.held_application() {
            if Instant::now() >= deadline {
                return tracing::warn!(
                    application,
                    "an application has not stopped in time, and loses its files"
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns an application whose grant this node still has, and for which the stop should wait. The wait makes sense
    /// even if the guard is dead, because the grant then expires. Without a quorum no grant can end, so the result is
    /// `None`.
    fn held_application(&self) -> Option<String> {
        let applications = self.coordinator.applications();
        let own_id = self.context.peers.own_id();
        let (name, _) =
            applications.all().find(|(_, application)| application.grant_on(own_id).is_some())?;
        self.context.membership.reaches_majority().then(|| name.clone())
    }
}
