//! Keeps all clients away from an application while it is *on trial*. The same means keep them away before a
//! planned stop.
//!
//! A new release is on trial from its start until its first passed health check. If it fails, its data is rolled back,
//! which is safe only if no client has written to it. Clients that come through the ports of a *guard* (the supervising
//! process on each machine) simply wait there. For all others, the guard uses [`ClosedPorts`]:
//!
//! 1. [`close`](ClosedPorts::close) installs a [`firewall`] before the release starts. Its [`rules`] let only the guard
//!    and the application itself connect, which they recognise by their [`control_groups`] and their Docker
//!    [`networks`]. A `litefs-py dev` cluster has no firewall without root, so its guard can only notice clients, with a
//!    [`ClientDetector`].
//! 2. [`check_isolation_and_update_rules`](ClosedPorts::check_isolation_and_update_rules) runs several times a second in the trial.
//! 3. [`check_stayed_closed`](ClosedPorts::check_stayed_closed) runs once if the release ends without having passed.
//! 4. [`open`](ClosedPorts::open) removes the firewall.
//!
//! The first three steps fail whenever the release may get work from outside. The guard then tells the Raft leader that
//! the release is *exposed*, and no automatic step rolls its data back.
//!
//! An application can also fetch work by itself, through a tunnel or from a queue. So the firewall blocks its outbound
//! connections too. Many applications cannot start without those, so the first blocked one makes step 2 fail. Once the
//! Raft log has recorded the exposure, the guard calls [`allow_outbound`](ClosedPorts::allow_outbound). No firewall
//! covers [`unix_sockets`], so step 2 also fails if the application uses one.
//!
//! # Rules
//!
//! - **No client reaches a release on trial.** Clients reach a new release only after the log says that it has passed,
//!   on whatever address they try. Until then, the guards accept connections and hold them back. Without this, a version
//!   whose check is pending takes orders, and its failure discards them.

mod control_groups;
mod firewall;
mod networks;
mod rules;
mod unix_sockets;
mod waiting_starts;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::blocking;
use super::compose::config::Published;
use super::health::Probe;
use super::observation::{Observed, Port, Protocol, connections, listening_ports};
use super::payload::Payload;
use super::settings::Settings;
use firewall::Firewall;

pub use firewall::{BlockedTraffic, remove_leftover_tables as remove_firewall};
pub use unix_sockets::{connection_to_other_program, listener_open_to_others};
pub use waiting_starts::await_firewall;

/// How often the firewall is adapted to the processes and containers of an application that is on trial.
const UPDATE_INTERVAL: Duration = Duration::from_millis(200);

/// The ports that the application is known to take on its machine: those of `--to`, those that Compose publishes, and
/// those that `litefs-py app add` has observed when it took the application over.
fn ports_on_machine(settings: &Settings, payload: &Payload) -> BTreeSet<Port> {
    let mut ports: BTreeSet<_> = settings
        .app_addresses
        .iter()
        .map(|address| Port::new(address.ip(), address.port(), Protocol::Tcp))
        .collect();
    let observed = payload.mode.observation();
    // Only a Compose project has a `compose_layout`, with its parsed files.
    let Some((model, _)) = payload.compose_layout.as_deref() else {
        // A clone, which is a copy of an application for tests, listens in a network of its own. On the machine, the
        // observed ports belong to its original.
        let is_clone = payload.mode.clone_spec().is_some();
        if !is_clone {
            ports.extend(observed.iter().flat_map(|observed| observed.ports.values().flatten()));
        }
        return ports;
    };
    for (name, service) in &model.config.services {
        ports.extend(service.ports.iter().filter_map(Published::port));
        if service.network_mode.as_deref() == Some("host") {
            ports.extend(observed.iter().flat_map(|observed| observed.ports_of(name)));
        }
    }
    ports
}

/// Why this machine cannot keep all clients from the application during a trial. Returns `None` if it can. `payload` is
/// the command, the systemd units or the Compose project, and `observed` has the ports that it was seen to use.
pub fn obstacle_to_trial(
    settings: &Settings,
    payload: &Payload,
    observed: Option<&Observed>,
) -> Option<&'static str> {
    let mut services = payload
        .compose_layout
        .as_deref()
        .into_iter()
        .flat_map(|(model, _)| model.config.services.values());
    // An application without a port may get its work in some way that no firewall covers.
    let has_ports = settings.floating_address.is_some()
        || matches!(settings.health.probe, Probe::Url(_))
        || !settings.app_addresses.is_empty()
        || services.any(|service| !service.ports.is_empty())
        || observed.is_some_and(|observed| !observed.port_numbers().is_empty());
    if has_ports { obstacle_to_closing(settings, payload) } else { Some("no port of it is known") }
}

/// Why the application's ports cannot be closed on this machine. Returns `None` if they can, or if detection is enough.
fn obstacle_to_closing(settings: &Settings, payload: &Payload) -> Option<&'static str> {
    if ClientDetector::is_enough_for(settings) {
        return None;
    }
    if let Some(why) = firewall::obstacle() {
        return Some(why);
    }
    let (model, _) = payload.compose_layout.as_deref()?;
    networks::obstacle(&model.config)
}

/// How clients are kept away, or at least noticed.
enum Mechanism {
    Firewall(Box<Firewall>),
    Detector(ClientDetector),
}

/// The ports of an application, while they are closed. Only [`Self::open`] opens them again, and dropping this does not.
pub struct ClosedPorts {
    payload: Arc<Payload>,
    mechanism: Mechanism,
}

impl ClosedPorts {
    /// Closes the ports for the `blocked` traffic. New connections wait from now on, and established ones are not affected.
    pub async fn close(
        settings: &Arc<Settings>,
        payload: &Arc<Payload>,
        blocked: BlockedTraffic,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle_to_closing(settings, payload) {
            return Err(io::Error::other(why));
        }
        let mut ports = ports_on_machine(settings, payload);
        // The present listeners of a command or a service are closed by number too, because the firewall may not
        // recognise them by their control group. A command shares the guard's group, which `Firewall::install` may change,
        // and a socket stays in the group in which it was made.
        let is_clone = payload.mode.clone_spec().is_some();
        if payload.project().is_none() && !is_clone {
            let payload = Arc::clone(payload);
            let find_listeners =
                move || Ok(listening_ports(&payload.processes(), &BTreeSet::new()));
            let listeners = blocking::run(find_listeners).await?;
            ports.extend(listeners.into_iter().filter(|port| port.protocol == Protocol::Tcp));
        }
        let mechanism = match Firewall::install(settings, payload, ports, blocked).await {
            Ok(firewall) => Mechanism::Firewall(Box::new(firewall)),
            Err(_) if ClientDetector::is_enough_for(settings) => {
                Mechanism::Detector(ClientDetector::begin(settings)?)
            }
            Err(error) => return Err(error),
        };
        Ok(Self { payload: Arc::clone(payload), mechanism })
    }

    /// Returns when it is time for [`Self::check_isolation_and_update_rules`]: after an interval, or as soon as a service is about to
    /// start.
    pub async fn until_next_check(&mut self) {
        match &mut self.mechanism {
            Mechanism::Firewall(firewall) => {
                // Either end of the wait means the same.
                let _ =
                    tokio::time::timeout(UPDATE_INTERVAL, firewall.accept_waiting_start()).await;
            }
            Mechanism::Detector(_) => tokio::time::sleep(UPDATE_INTERVAL).await,
        }
    }

    /// Fails if the application may get work from outside. It also adapts the firewall to the parts of the application
    /// that have started meanwhile. `probe_sources` are the addresses from which the guard's health check has connected.
    pub async fn check_isolation_and_update_rules(
        &mut self,
        probe_sources: &[SocketAddr],
    ) -> io::Result<()> {
        match &mut self.mechanism {
            Mechanism::Firewall(firewall) => {
                // The check comes first. An update replaces the tables of nftables, which resets their counters, and would
                // hide that somebody had removed them.
                if firewall.has_blocked_outbound().await? {
                    return Err(io::Error::other("it has connected to something outside itself"));
                }
                firewall.update_rules().await;
            }
            Mechanism::Detector(detector) => detector.check_and_rescan(probe_sources)?,
        }
        // Look for a Unix socket on which other users can reach the application, or on which it reaches another program.
        let payload = Arc::clone(&self.payload);
        blocking::run(move || {
            if let Some(path) = listener_open_to_others(&payload) {
                Err(io::Error::other(format!("it listens on {}", path.display())))
            } else if let Some(path) = connection_to_other_program(&payload.processes()) {
                Err(io::Error::other(format!("it has connected to {}", path.display())))
            } else {
                Ok(())
            }
        })
        .await
    }

    /// Lets the application's own connections through. Call it only when the log says that the release is exposed.
    pub async fn allow_outbound(&mut self) {
        if let Mechanism::Firewall(firewall) = &mut self.mechanism {
            firewall.allow_outbound().await;
        }
    }

    /// Fails if the ports have not been closed all the time. Call it when the application has ended.
    pub async fn check_stayed_closed(&mut self, probe_sources: &[SocketAddr]) -> io::Result<()> {
        match &mut self.mechanism {
            // A blocked outbound connection does not count, because it has brought the application no work.
            Mechanism::Firewall(firewall) => firewall.check_tables_exist().await,
            Mechanism::Detector(detector) => {
                // The first call finds the last clients, and the second one judges them.
                detector.check_and_rescan(probe_sources)?;
                detector.check_and_rescan(probe_sources)
            }
        }
    }

    /// Removes the firewall.
    pub async fn open(&self) {
        if let Mechanism::Firewall(firewall) = &self.mechanism {
            firewall.uninstall().await;
        }
    }
}

/// Notices a client that has connected to the application directly, where no firewall can prevent that.
///
/// It is only for a `dev` cluster, whose clients are on the same machine. The kernel lists a connection for a minute
/// after its orderly end (`TIME_WAIT`), so a short one is seen too.
pub struct ClientDetector {
    ports: BTreeSet<u16>,
    /// The clients from before the application's start, which do not count.
    before_start: BTreeSet<SocketAddr>,
    /// The clients that the last scan has found. They are judged only at the next one, because the address of a health
    /// check that has just connected may not be known yet.
    last_scan: BTreeSet<SocketAddr>,
}

impl ClientDetector {
    /// Whether a detector is enough for these settings: the whole cluster is on one machine, and the guard has ports of
    /// its own for the clients.
    pub fn is_enough_for(settings: &Settings) -> bool {
        settings.shares_machine && !settings.listen_addresses.is_empty()
    }

    /// Begins to watch the ports on which the application listens (`--to`).
    pub fn begin(settings: &Settings) -> io::Result<Self> {
        let ports = settings.app_addresses.iter().map(SocketAddr::port).collect();
        let mut detector =
            Self { ports, before_start: BTreeSet::new(), last_scan: BTreeSet::new() };
        detector.before_start = detector.clients()?;
        Ok(detector)
    }

    /// The addresses of the clients that have a connection to one of the ports, or have just had one.
    fn clients(&self) -> io::Result<BTreeSet<SocketAddr>> {
        // The kernel may list only the client's or only the server's end, so each entry is tried both ways round.
        let pairs = connections::in_own_namespace()?
            .into_iter()
            .flat_map(|socket| [(socket.local, socket.peer), (socket.peer, socket.local)]);
        let to_application = pairs.filter(|(server, _)| self.ports.contains(&server.port()));
        Ok(to_application.map(|(_, client)| client).collect())
    }

    /// Fails if the previous call has found a client other than the health check, and then lists the clients again.
    pub fn check_and_rescan(&mut self, probe_sources: &[SocketAddr]) -> io::Result<()> {
        if let Some(client) = self
            .last_scan
            .difference(&self.before_start)
            .find(|client| !probe_sources.contains(client))
        {
            return Err(io::Error::other(format!("{client} has connected to it directly")));
        }
        self.last_scan = self.clients()?;
        Ok(())
    }
}
