//! What the process of a guard keeps while its definition is replaced: its ports, with the clients that wait there.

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
use super::node::Node;
use super::replacement::KeptGrant;
use super::settings::Settings;
use super::signals::{Meaning, Signals};

/// Rule 157: a port stays open for as long as each definition has it, so an update refuses no connection.
pub struct Station {
    pub(super) node: Arc<dyn Node>,
    /// A random number that tells this process from another guard on the same machine.
    pub(super) number: u32,
    pub(super) signals: Signals,
    pub(super) forwarder: Arc<Forwarder>,
    /// The limit of open files that the application gets.
    pub(super) open_files: Option<u64>,
    /// The grant that the last guard has left for the next one.
    pub(super) kept_grant: Option<KeptGrant>,
    listeners: BTreeMap<SocketAddr, (Arc<tokio::net::TcpListener>, JoinHandle<()>)>,
    has_told_systemd: bool,
}

/// Each connection takes two descriptors. Returns the previous limit.
fn raise_open_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    // With the lower limit, further clients wait in the backlog.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    limit.current
}

async fn notify_systemd() {
    // These fail if systemd is not listening.
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let Some(limit) = sd_notify::watchdog_enabled() else { return };
    loop {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
        sleep(limit / 3).await;
    }
}

impl Station {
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
            has_told_systemd: false,
        })
    }

    /// Opens the ports of these settings, and closes all others.
    pub(super) async fn listen(
        &mut self,
        settings: &Settings,
        address: Option<&FloatingAddress>,
    ) -> Result<(), GuardError> {
        let unwanted = self.listeners.extract_if(.., |at, _| !settings.listen.contains(at));
        for (_, (_, accepting)) in unwanted.collect::<Vec<_>>() {
            accepting.abort();
            // Its port is free once it has ended.
            let _ = accepting.await;
        }
        self.forwarder.configure(settings);
        for at in &settings.listen {
            if !self.listeners.contains_key(at) {
                let listener = Arc::new(forwarder::listen(*at, settings.shares_machine)?);
                let accepting = Arc::clone(&self.forwarder).serve(Arc::clone(&listener), *at);
                self.listeners.insert(*at, (listener, tokio::spawn(accepting)));
            }
        }
        let Some(address) = address else { return Ok(()) };
        self.listeners.values().try_for_each(|(listener, _)| address.keep_answering(listener))
    }

    /// Tells systemd that the guard has started, and from then on that it is alive.
    pub fn tell_systemd(&mut self) {
        if !std::mem::replace(&mut self.has_told_systemd, true) {
            tokio::spawn(notify_systemd());
        }
    }

    /// Waits between two guards. Returns whether a signal has ended the wait, so that the process has to exit.
    pub async fn is_stopped_within(&mut self, time: Duration) -> bool {
        let stop = async { while !matches!(self.signals.receive().await, Meaning::Stop) {} };
        timeout(time, stop).await.is_ok()
    }
}
