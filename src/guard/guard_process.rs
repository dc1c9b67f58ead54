//! The state that outlasts one guard when an application is updated.
//!
//! A *guard* supervises an application on one machine, for one version of its *definition* (the stored description of
//! the application). An update ends that guard, and the same process starts the next one. [`GuardProcess`] holds what
//! must not be interrupted meanwhile: the listening ports with the clients that wait there, and the signal handlers.
//!
//! If the application runs on every machine, a [`KeptGrant`] also keeps renewing the *grant*, this machine's expiring
//! permission to run the application, between the two guards. The floating IP address belongs to the grant, and moving
//! it would break the connections of its clients. They are forwarded to the other machines meanwhile.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::address::FloatingAddress;
use super::clock::since_boot;
use super::error::GuardError;
use super::forwarder::{self, Forwarder};
use super::heartbeat::Heartbeat;
use super::node::Node;
use super::settings::Settings;
use super::signals::{SignalAction, Signals};

/// What the guards of one process share, one after the other. A port stays open for as long as each definition has it,
/// so an update refuses no connection.
pub struct GuardProcess {
    /// The API of the litefs-py daemon on this machine.
    pub(super) node: Arc<dyn Node>,
    /// A random number that tells this process from another guard on the same machine.
    pub(super) number: u32,
    pub(super) signals: Signals,
    /// Relays accepted clients to wherever the application runs.
    pub(super) forwarder: Arc<Forwarder>,
    /// The limit of open files that the application gets.
    pub(super) open_files: Option<u64>,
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
    // With the lower limit, further clients wait in the backlog.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    limit.current
}

/// Reports the start to systemd, and then keeps feeding its watchdog timer if that is enabled (`sd_notify(3)`).
async fn notify_systemd() {
    // These fail if systemd is not listening.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let Some(limit) = sd_notify::watchdog_enabled() else { return };
    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        sleep(limit / 3).await;
    }
}

impl GuardProcess {
    /// Installs the signal handlers, and raises the limit of open files. It opens no port yet.
    pub fn new(node: Arc<dyn Node>) -> Result<Self, GuardError> {
        let open_files = raise_open_files();
        Ok(Self {
            forwarder: Forwarder::new(Arc::clone(&node)),
            node,
            number: rand::random(),
            signals: Signals::new().map_err(GuardError::system("handle signals"))?,
            open_files,
            kept_grant: None,
            listeners: BTreeMap::new(),
            has_notified_systemd: false,
        })
    }

    /// Opens the ports of these settings, and closes all others.
    pub(super) async fn listen(
        &mut self,
        settings: &Settings,
        address: Option<&FloatingAddress>,
    ) -> Result<(), GuardError> {
        let unwanted = self.listeners.extract_if(.., |at, _| !settings.listen.contains(at));
        for (_, OpenPort { accepting, .. }) in unwanted.collect::<Vec<_>>() {
            accepting.abort();
            // Its port is free once it has ended.
            let _ = accepting.await;
        }
        self.forwarder.configure(settings);
        for at in &settings.listen {
            if !self.listeners.contains_key(at) {
                let listener = Arc::new(forwarder::listen(*at, settings.shares_machine)?);
                let accepting = Arc::clone(&self.forwarder).serve(Arc::clone(&listener), *at);
                self.listeners
                    .insert(*at, OpenPort { listener, accepting: tokio::spawn(accepting) });
            }
        }
        let Some(address) = address else { return Ok(()) };
        self.listeners.values().try_for_each(|port| address.keep_answering(&port.listener))
    }

    /// Tells systemd that the guard has started, and from then on that it is alive.
    pub fn tell_systemd(&mut self) {
        if !std::mem::replace(&mut self.has_notified_systemd, true) {
            tokio::spawn(notify_systemd());
        }
    }

    /// Waits between two guards. Returns whether a signal has ended the wait, so that the process has to exit.
    pub async fn is_stopped_within(&mut self, time: Duration) -> bool {
        let stop = async { while !matches!(self.signals.receive().await, SignalAction::Stop) {} };
        timeout(time, stop).await.is_ok()
    }
}

/// The grant is left to expire if no definition is installed within this time.
const INSTALL_TIME_MAX: Duration = Duration::from_mins(1);

/// A grant that a background task keeps renewing, after its instance has been stopped for the next definition.
pub struct KeptGrant {
    /// The serial number of the grant.
    epoch: u64,
    renewing: JoinHandle<()>,
}

/// Extends the lifetime of the floating address at each renewal of the grant, for as long as this is the active
/// machine, whether it has an instance or not.
pub async fn hold_address(heartbeat: &Heartbeat, address: Option<&FloatingAddress>) -> Infallible {
    let mut renewals = heartbeat.renewal.subscribe();
    loop {
        // The sender lives as long as `heartbeat`.
        let _ = renewals.changed().await;
        if let (Some(address), Some(until)) = (address, heartbeat.active_until())
            && let Err(error) = address.hold(until.saturating_sub(since_boot()))
        {
            // The guard also reports the missing interface, and the leader then chooses another machine.
            tracing::debug!("{error}");
        }
    }
}

impl KeptGrant {
    /// Takes over the renewals from a guard that has ended. `node` is the name of this machine's node.
    pub fn keep(
        epoch: u64,
        node: String,
        heartbeat: Heartbeat,
        forwarder: Arc<Forwarder>,
        address: Option<FloatingAddress>,
    ) -> Self {
        let renewing = tokio::spawn(async move {
            tokio::select! {
                _ = heartbeat.send_reports() => {}
                _ = heartbeat.follow(&node, &forwarder) => {}
                never = hold_address(&heartbeat, address.as_ref()) => match never {},
                () = sleep(INSTALL_TIME_MAX) => {}
            }
        });
        Self { epoch, renewing }
    }

    /// Leaves the grant to the next guard, and returns its epoch.
    pub async fn pass_on(self) -> u64 {
        self.renewing.abort();
        // It has either been cancelled, or has ended by itself.
        let _ = self.renewing.await;
        self.epoch
    }
}
