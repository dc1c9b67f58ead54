//! Keeps all clients from an instance that is on trial, or that is being drained (Rule 157).
//!
//! The data of a failed release may go back only if no client has written to it. Forwarded clients wait at the guards'
//! ports. For all others, the guard closes the instance's ports with a [`firewall`], whose [`rules`] let only the guard,
//! the health check and the instance itself connect. Rules name programs by their [`control_groups`], and the containers of
//! a project by their [`networks`]. A `dev` cluster has no firewall without root, so its guard keeps a [`watch`] instead.
//!
//! An instance can also fetch work by itself, through a tunnel or from a queue. Many cannot start without their own
//! connections, so the firewall holds the answers to those only until the log says that the release is exposed. The [`starts`]
//! of services wait for the firewall, so that it misses none. Connections over [`unix_sockets`] cannot be held, so the guard looks
//! for them.
//!
//! Whenever [`ClosedPorts`] cannot be sure that it has kept all clients away, it returns an error. The guard then tells
//! the leader, and no automatic step takes the data back.

mod control_groups;
mod firewall;
mod networks;
mod rules;
mod starts;
mod unix_sockets;
mod watch;

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use super::blocking;
use super::compose::config::Published;
use super::health::Probe;
use super::observation::{Observed, Port, Protocol, listening_ports};
use super::payload::Payload;
use super::settings::Settings;
use firewall::Firewall;
pub use firewall::{Hold, remove as remove_firewall};
pub use starts::await_firewall;
pub use unix_sockets::{outside_socket, shared_socket};
use watch::Watch;

/// How often the closed ports follow an instance that is on trial.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);

/// The ports that the application is known to take on its machine.
fn ports_on_machine(settings: &Settings, payload: &Payload) -> BTreeSet<Port> {
    let mut ports: BTreeSet<_> =
        settings.to.iter().map(|to| Port::new(to.ip(), to.port(), Protocol::Tcp)).collect();
    let observed = payload.mode.observation();
    let Some((model, _)) = payload.plan.as_deref() else {
        // The ports of a clone are in its own network, and the same ones on the machine are its original's.
        let own = observed.filter(|_| payload.mode.origin().is_none());
        ports.extend(own.iter().flat_map(|it| it.ports.values().flatten()));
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

/// Why this machine cannot keep all clients from an instance with the `observed` ports. Returns `None` if it can.
pub fn obstacle(
    settings: &Settings,
    payload: &Payload,
    observed: Option<&Observed>,
) -> Option<&'static str> {
    let mut services = payload.plan.iter().flat_map(|plan| plan.0.config.services.values());
    // An application without a port may get its work in some way that no firewall covers.
    let has_ports = settings.address.is_some()
        || matches!(settings.health.probe, Probe::Url(_))
        || !settings.to.is_empty()
        || services.any(|service| !service.ports.is_empty())
        || observed.is_some_and(|it| !it.port_numbers().is_empty());
    if has_ports { obstacle_to_closing(settings, payload) } else { Some("no port of it is known") }
}

fn obstacle_to_closing(settings: &Settings, payload: &Payload) -> Option<&'static str> {
    if Watch::suits(settings) {
        return None;
    }
    firewall::obstacle().or_else(|| networks::obstacle(&payload.plan.as_deref()?.0.config))
}

enum Means {
    Firewall(Box<Firewall>),
    Watch(Watch),
}

/// The ports of an instance, while they are closed.
pub struct ClosedPorts {
    payload: Arc<Payload>,
    means: Means,
}

impl ClosedPorts {
    /// New connections wait from now on, and those that are open stay so.
    pub async fn close(
        settings: &Arc<Settings>,
        payload: &Arc<Payload>,
        hold: Hold,
    ) -> io::Result<Self> {
        if let Some(why) = obstacle_to_closing(settings, payload) {
            return Err(io::Error::other(why));
        }
        let mut ports = ports_on_machine(settings, payload);
        // A socket stays in the control group in which it was made, and a guard that is no service enters its own only now.
        if payload.project().is_none() && payload.mode.origin().is_none() {
            let payload = Arc::clone(payload);
            let find = move || Ok(listening_ports(&payload.processes(), &BTreeSet::new()));
            ports.extend(
                blocking::run(find).await?.into_iter().filter(|it| it.protocol == Protocol::Tcp),
            );
        }
        let means = match Firewall::install(settings, payload, ports, hold).await {
            Ok(firewall) => Means::Firewall(Box::new(firewall)),
            Err(_) if Watch::suits(settings) => Means::Watch(Watch::begin(settings)?),
            Err(error) => return Err(error),
        };
        Ok(Self { payload: Arc::clone(payload), means })
    }

    /// Returns when it is time for [`Self::renew`].
    pub async fn until_due(&mut self) {
        match &mut self.means {
            Means::Firewall(firewall) => {
                // Either end of the wait means the same.
                let _ = tokio::time::timeout(RENEWAL_INTERVAL, firewall.until_start()).await;
            }
            Means::Watch(_) => tokio::time::sleep(RENEWAL_INTERVAL).await,
        }
    }

    /// Follows the instance as it starts. `checks` has the addresses from which the health check has connected.
    pub async fn renew(&mut self, checks: &[SocketAddr]) -> io::Result<()> {
        match &mut self.means {
            Means::Firewall(firewall) => {
                // This comes first, because new tables have new counters, and would hide that the last ones were removed.
                if firewall.has_held_answer().await? {
                    return Err(io::Error::other("it has connected to something outside itself"));
                }
                firewall.renew().await;
            }
            Means::Watch(watch) => watch.look(checks)?,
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

    /// Lets the instance's own connections through. Call it only when the log says that the release is exposed.
    pub async fn admit_answers(&mut self) {
        if let Means::Firewall(firewall) = &mut self.means {
            firewall.admit_answers().await;
        }
    }

    /// Fails if the ports have not been closed all the time. Call it when the instance has ended. An answer that is still
    /// held has brought it no work.
    pub async fn confirm(&mut self, checks: &[SocketAddr]) -> io::Result<()> {
        match &mut self.means {
            Means::Firewall(firewall) => firewall.has_held_answer().await.map(drop),
            Means::Watch(watch) => watch.look(checks).and_then(|()| watch.look(checks)),
        }
    }

    pub async fn open(&self) {
        if let Means::Firewall(firewall) = &self.means {
            firewall.uninstall().await;
        }
    }
}
