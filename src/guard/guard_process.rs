//! The state that outlasts one guard when an application is updated.
//!
//! A *guard* supervises an application on one machine, for one version of its *definition* (the stored description of
//! the application). One process runs one guard after the other, because each update ends a guard and starts the next.
//! [`GuardProcess`] holds what must not be interrupted in between: the listening ports with the clients that wait
//! there, the signal handlers, and possibly the permission to run the application (a [`KeptGrant`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::address::FloatingAddress;
use super::error::GuardError;
use super::forwarder::{self, Forwarder};
use super::kept_grant::KeptGrant;
use super::node::Node;
use super::settings::Settings;
use super::signals::{SignalAction, Signals};

/// What the guards of one process share, one after the other. A port stays open for as long as each definition has it,
/// so an update refuses no connection.
pub struct GuardProcess {
    /// The API of the litefs-py daemon on this machine.
    pub(super) node: Arc<dyn Node>,
    /// A random number by which the cluster tells this process from another one for the same application and machine.
    pub(super) random_id: u32,
    pub(super) signals: Signals,
    /// Relays accepted clients to wherever the application runs.
    pub(super) forwarder: Arc<Forwarder>,
    /// The limit of open files that this process had before it raised its own. The application gets this one.
    pub(super) original_open_files_limit: Option<u64>,
    /// The grant that the last guard has left for the next one.
    pub(super) kept_grant: Option<KeptGrant>,
    /// The open ports, by the addresses of `--listen`.
    listeners: BTreeMap<SocketAddr, OpenPort>,
    /// Whether systemd has been notified of the start.
    has_notified_systemd: bool,
}

/// A listening socket, and the task that accepts its clients.
struct OpenPort {
    listener: Arc<tokio::net::TcpListener>,
    accepting: JoinHandle<()>,
}

/// Raises the limit of open files to its maximum, because each forwarded connection takes two descriptors. Returns the
/// previous limit, or `None` if there was none.
fn raise_open_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the lower limit stays, and further clients wait in the listen backlog.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    limit.current
}

/// Reports the start to systemd, and then keeps feeding its watchdog timer if that is enabled (`sd_notify(3)`).
async fn report_start_and_feed_watchdog() {
    // These fail if systemd is not listening.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let Some(limit) = sd_notify::watchdog_enabled() else { return };
    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        // Several messages fit into the limit, so a late one does no harm.
        sleep(limit / 3).await;
    }
}

impl GuardProcess {
    /// Installs the signal handlers, and raises the limit of open files. It opens no port yet.
    pub fn new(node: Arc<dyn Node>) -> Result<Self, GuardError> {
        let original_open_files_limit = raise_open_files();
        Ok(Self {
            forwarder: Forwarder::new(Arc::clone(&node)),
            node,
            random_id: rand::random(),
            signals: Signals::new().map_err(GuardError::system("handle signals"))?,
            original_open_files_limit,
            kept_grant: None,
            listeners: BTreeMap::new(),
            has_notified_systemd: false,
        })
    }

    /// Opens the ports of these settings, and closes all others. `floating_address` is the application's, if it has one.
    pub(super) async fn listen(
        &mut self,
        settings: &Settings,
        floating_address: Option<&FloatingAddress>,
    ) -> Result<(), GuardError> {
        let unwanted = self
            .listeners
            .extract_if(.., |address, _| !settings.listen_addresses.contains(address));
        for (_, OpenPort { accepting, .. }) in unwanted.collect::<Vec<_>>() {
            accepting.abort();
            // The task has the listener too, so the port is free only once the task has ended.
            let _ = accepting.await;
        }
        self.forwarder.configure(settings);
        for address in &settings.listen_addresses {
            if !self.listeners.contains_key(address) {
                // In a `litefs-py dev` cluster, the guards of all nodes are on one machine, and share each port.
                let listener = Arc::new(forwarder::listen(*address, settings.shares_machine)?);
                let accepting = Arc::clone(&self.forwarder).serve(Arc::clone(&listener), *address);
                self.listeners
                    .insert(*address, OpenPort { listener, accepting: tokio::spawn(accepting) });
            }
        }
        // Let accepted connections send their last answers even after the floating address has left this machine.
        let Some(floating_address) = floating_address else { return Ok(()) };
        self.listeners.values().try_for_each(|port| floating_address.keep_answering(&port.listener))
    }

    /// Tells systemd that the guard has started, and from then on that it is alive. A further call does nothing.
    pub fn tell_systemd(&mut self) {
        if !std::mem::replace(&mut self.has_notified_systemd, true) {
            tokio::spawn(report_start_and_feed_watchdog());
        }
    }

    /// Waits for `time` between two guards. Returns true at once if a signal such as SIGTERM asks the process to exit.
    pub async fn is_stopped_within(&mut self, time: Duration) -> bool {
        let stop = async { while !matches!(self.signals.receive().await, SignalAction::Stop) {} };
        timeout(time, stop).await.is_ok()
    }
}
