//! Finds the open requests of *direct* clients, so that a planned stop can wait for their answers.
//!
//! Direct clients connect to the application itself, by the floating address or the machine's own, and not through a
//! guard's forwarder. So only the kernel's TCP statistics show whether they are waiting for an answer.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use procfs::process::Process;

use super::observation::connections::{self, Connection};
use super::observation::{listening_ports, sockets_of};
use super::payload::Payload;
use super::settings::Settings;

/// The application's ports, and the network namespaces that have them. All functions here block the calling thread.
pub struct DirectClients {
    /// The application's processes.
    pids: Vec<u32>,
    /// One process of each namespace but the machine's.
    containers: Vec<u32>,
    ports: BTreeSet<u16>,
    /// The ports to which the guards forward, as the instance sees them.
    forwarded_ports: BTreeSet<u16>,
}

impl DirectClients {
    /// Looks up the ports on which the running application listens.
    pub fn find(settings: &Settings, payload: &Payload) -> Self {
        let pids = payload.processes();
        let namespace_of = |pid: u32| fs::read_link(format!("/proc/{pid}/ns/net")).ok();
        let mut namespaces: BTreeMap<_, _> =
            pids.iter().filter_map(|pid| Some((namespace_of(*pid)?, *pid))).collect();
        if let Some(own) = namespace_of(std::process::id()) {
            namespaces.remove(&own);
        }
        let to: BTreeSet<_> =
            settings.app_addresses.iter().map(std::net::SocketAddr::port).collect();
        let mut named = to.clone();
        named.extend(payload.mode.observation().iter().flat_map(|it| it.port_numbers()));
        let mut forwarded_ports =
            if settings.listen_addresses.is_empty() { BTreeSet::new() } else { to };
        let services = payload
            .compose_layout
            .as_deref()
            .into_iter()
            .flat_map(|(model, _)| model.config.services.values());
        for published in services.flat_map(|service| &service.ports) {
            if published.port().is_some_and(|port| forwarded_ports.contains(&port.number)) {
                forwarded_ports.insert(published.target);
            }
        }
        let ports = listening_ports(&pids, &named).iter().map(|port| port.number).collect();
        Self { pids, containers: namespaces.into_values().collect(), ports, forwarded_ports }
    }

    /// The instance's ends of its connections with these clients. What cannot be read counts as nothing.
    fn connections(&self) -> Vec<Connection> {
        if self.ports.is_empty() {
            return Vec::new();
        }
        let processes = self.pids.iter().filter_map(|pid| Process::new(pid.cast_signed()).ok());
        let own_sockets: BTreeSet<_> =
            processes.flat_map(|process| sockets_of(&process).collect::<Vec<_>>()).collect();
        let mut all = connections::in_own_namespace().unwrap_or_default();
        all.extend(
            self.containers
                .iter()
                .flat_map(|pid| connections::in_namespace_of(*pid).unwrap_or_default()),
        );
        let inodes: BTreeMap<_, _> = all.iter().map(|it| ((it.local, it.peer), it.inode)).collect();
        all.retain(|connection| {
            let port = connection.local.port();
            let peer_inode = inodes.get(&(connection.peer, connection.local));
            // A connection that waits to be accepted has no inode.
            let is_its_own = connection.inode == 0 || own_sockets.contains(&connection.inode);
            let is_internal = peer_inode.is_some_and(|inode| own_sockets.contains(inode));
            let is_forwarded = self.forwarded_ports.contains(&port)
                && (peer_inode.is_some() || !self.containers.is_empty());
            self.ports.contains(&port) && is_its_own && !is_internal && !is_forwarded
        });
        all
    }

    /// How long ago an open request last made progress. Returns `None` if none is open.
    pub fn shortest_silence(&self) -> Option<Duration> {
        self.connections().iter().filter(|it| it.owes_answer).map(|it| it.silence).min()
    }
}
