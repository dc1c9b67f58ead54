//! Keeps all clients away from an application while it is *on trial* or is being drained before a stop.
//!
//! A new release is on trial from its start until its first passed health check. If it fails, its data is rolled back,
//! which is safe only if no client has written to it. Clients that come through a *guard* (the supervising process on
//! each machine) simply wait at its ports. For all others, the guard closes the application's ports with
//! [`ClosedPorts`]. That installs a [`firewall`], whose [`rules`] let only the guard, the health check and the
//! application itself connect. The rules name programs by their [`control_groups`], and the containers of a project by
//! their [`networks`]. A `litefs-py dev` cluster has no firewall without root, so its guard only detects clients, with
//! a [`ClientDetector`].
//!
//! An application can also fetch work by itself, through a tunnel or from a queue. So the firewall drops the answers to
//! its own connections too. Many cannot start without those, so as soon as one is dropped, the guard declares the
//! release *exposed*, and lets the answers pass once the Raft log has recorded that. Connections over [`unix_sockets`]
//! cannot be held, so the guard looks for them.
//!
//! Whenever [`ClosedPorts`] cannot be sure that it has kept all clients away, it returns an error. The guard then tells
//! the leader that the release is exposed, and no automatic step takes the data back.
//!
//! # Rules
//!
//! - **No client reaches a release on trial.** Clients reach a new release only after the log says that it has passed,
//!   on whatever address they try. The guards keep their own ports open until then. Without this, a version whose check
//!   is pending takes orders, and its failure discards them.

mod control_groups;
mod firewall;
mod networks;
mod rules;
mod unix_sockets;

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

pub use firewall::{Hold, await_firewall, remove as remove_firewall};
pub use unix_sockets::{outside_socket, shared_socket};

/// How often the firewall is adapted to the processes and containers of an application that is on trial.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);

/// The ports that the application is known to take on its machine.
fn ports_on_machine(settings: &Settings, payload: &Payload) -> BTreeSet<Port> {
    let mut ports: BTreeSet<_> =
        settings.to.iter().map(|to| Port::new(to.ip(), to.port(), Protocol::Tcp)).collect();
    let observed = payload.mode.observation();
    let Some((model, _)) = payload.plan.as_deref() else {
        // The ports of a test clone are in its own network, and the same ones on the machine are its original's.
        if payload.mode.origin().is_none() {
            ports.extend(observed.iter().flat_map(|it| it.ports.values().flatten()));
        }
        return ports;
    };
    for (name, service) in &model.config.services {
        ports.extend(service.ports.iter().filter_map(Published::port));
        if service.network_mode.as_deref() == Some("host") {
            ports.extend(observed.iter().flat_map(|it| it.ports_of(name)));
        }
    }
    ports
}

/// Why this machine cannot keep all clients from an application with the `observed` ports. Returns `None` if it can.
pub fn obstacle(
    settings: &Settings,
    payload: &Payload,
    observed: Option<&Observed>,
) -> Option<&'static str> {
    let mut services =
        payload.plan.as_deref().into_iter().flat_map(|(model, _)| model.config.services.values());
    // An application without a port may get its work in some way that no firewall covers.
    let has_ports = settings.address.is_some()
        || matches!(settings.health.probe, Probe::Url(_))
        || !settings.to.is_empty()
        || services.any(|service| !service.ports.is_empty())
        || observed.is_some_and(|it| !it.port_numbers().is_empty());
    if has_ports { obstacle_to_closing(settings, payload) } else { Some("no port of it is known") }
}

/// Why the application's ports cannot be closed on this machine. Returns `None` if they can, or if detection is enough.
fn obstacle_to_closing(settings: &Settings, payload: &Payload) -> Option<&'static str> {
    if ClientDetector::suits(settings) {
        return None;
    }
    if let Some(why) = firewall::obstacle() {
        return Some(why);
    }
    let (model, _) = payload.plan.as_deref()?;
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
    /// Closes the ports. New connections wait from now on, and those that are open stay so.
    pub async fn close(
        settings: &Arc<Settings>,
        payload: &Arc<Payload>,
        hold: Hold,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle_to_closing(settings, payload) {
            return Err(io::Error::other(why));
        }
        let mut ports = ports_on_machine(settings, payload);
        // The firewall may not recognise the existing listeners by their control group, so they are closed by number. A
        // socket stays in the group in which it was made, and a guard that is no service enters its own only now.
        if payload.project().is_none() && payload.mode.origin().is_none() {
            let payload = Arc::clone(payload);
            let find = move || Ok(listening_ports(&payload.processes(), &BTreeSet::new()));
            ports.extend(
                blocking::run(find).await?.into_iter().filter(|it| it.protocol == Protocol::Tcp),
            );
        }
        let mechanism = match Firewall::install(settings, payload, ports, hold).await {
            Ok(firewall) => Mechanism::Firewall(Box::new(firewall)),
            Err(_) if ClientDetector::suits(settings) => {
                Mechanism::Detector(ClientDetector::begin(settings)?)
            }
            Err(error) => return Err(error),
        };
        Ok(Self { payload: Arc::clone(payload), mechanism })
    }

    /// Returns when it is time for [`Self::renew`]: after an interval, or as soon as a service is about to start.
    pub async fn until_due(&mut self) {
        match &mut self.mechanism {
            Mechanism::Firewall(firewall) => {
                // Either end of the wait means the same.
                let _ = tokio::time::timeout(RENEWAL_INTERVAL, firewall.until_start()).await;
            }
            Mechanism::Detector(_) => tokio::time::sleep(RENEWAL_INTERVAL).await,
        }
    }

    /// Adapts the firewall to the application as it starts. Fails if that may have got work from outside. `checks` has
    /// the addresses from which the health check has connected.
    pub async fn renew(&mut self, checks: &[SocketAddr]) -> io::Result<()> {
        match &mut self.mechanism {
            Mechanism::Firewall(firewall) => {
                // This comes first, because new tables have new counters, and would hide that the last ones were removed.
                if firewall.has_held_answer().await? {
                    return Err(io::Error::other("it has connected to something outside itself"));
                }
                firewall.renew().await;
            }
            Mechanism::Detector(detector) => detector.look(checks)?,
        }
        let payload = Arc::clone(&self.payload);
        blocking::run(move || {
            if let Some(path) = shared_socket(&payload) {
                Err(io::Error::other(format!("it listens on {}", path.display())))
            } else if let Some(path) = outside_socket(&payload.processes()) {
                Err(io::Error::other(format!("it has connected to {}", path.display())))
            } else {
                Ok(())
            }
        })
        .await
    }

    /// Lets the application's own connections through. Call it only when the log says that the release is exposed.
    pub async fn admit_answers(&mut self) {
        if let Mechanism::Firewall(firewall) = &mut self.mechanism {
            firewall.admit_answers().await;
        }
    }

    /// Fails if the ports have not been closed all the time. Call it when the application has ended. An answer that is
    /// still held has brought it no work.
    pub async fn confirm(&mut self, checks: &[SocketAddr]) -> io::Result<()> {
        match &mut self.mechanism {
            Mechanism::Firewall(firewall) => firewall.has_held_answer().await.map(drop),
            // The first call finds the clients, and the second one judges them.
            Mechanism::Detector(detector) => {
                detector.look(checks).and_then(|()| detector.look(checks))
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
    /// The clients from before the application's start.
    earlier: BTreeSet<SocketAddr>,
    /// The clients that the last look has found. A health check that has just connected is known only at the next one.
    latest: BTreeSet<SocketAddr>,
}

impl ClientDetector {
    /// Whether a detector is enough for these settings: the cluster is on one machine, and clients have the guard's
    /// ports.
    pub fn suits(settings: &Settings) -> bool {
        settings.shares_machine && !settings.listen.is_empty()
    }

    pub fn begin(settings: &Settings) -> io::Result<Self> {
        let ports = settings.to.iter().map(SocketAddr::port).collect();
        let mut watch = Self { ports, earlier: BTreeSet::new(), latest: BTreeSet::new() };
        watch.earlier = watch.clients()?;
        Ok(watch)
    }

    /// The addresses of the clients that have a connection to one of the ports, or have just had one.
    fn clients(&self) -> io::Result<BTreeSet<SocketAddr>> {
        let ends = connections::in_own_namespace()?
            .into_iter()
            .flat_map(|it| [(it.local, it.peer), (it.peer, it.local)]);
        Ok(ends.filter(|(server, _)| self.ports.contains(&server.port())).map(|it| it.1).collect())
    }

    /// Fails if the previous call has found a client other than the health check, and then lists the clients again.
    pub fn look(&mut self, checks: &[SocketAddr]) -> io::Result<()> {
        if let Some(client) = self.latest.difference(&self.earlier).find(|it| !checks.contains(it))
        {
            return Err(io::Error::other(format!("{client} has connected to it directly")));
        }
        self.latest = self.clients()?;
        Ok(())
    }
}
