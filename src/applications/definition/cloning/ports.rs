//! Decides how clients reach a *clone*, the test copy of an application, which by default has a network of its own.
//!
//! With `app clone --listen 127.0.0.1:3000 --to web:8080`, a connection makes two hops:
//!
//! 1. The clone's *guard* (its supervisor) forwards from `--listen` to a free port of the machine.
//! 2. From there, the connection goes into the clone's network, to the [`InnerPort`] `web:8080`.

use super::{CloneOptions, usage};
use std::collections::BTreeSet;

use crate::definition::Definition;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::InnerPort;
use litefs_py_guard::observation::{Protocol, list};
use litefs_py_guard::options::Endpoint;

/// The ports of the two hops, each with one entry for each `--listen`.
pub(super) struct ClonePorts {
    /// The ports of the machine to which the guard forwards.
    pub on_machine: Vec<u16>,
    /// The ports in the clone's network to which those lead. It is empty if the clone runs in the machine's network.
    pub inner: Vec<InnerPort>,
}

impl ClonePorts {
    /// `config` is the clone's Compose configuration, if it is a project. `free_ports` yields unused ports of the
    /// machine.
    pub fn choose(
        options: &CloneOptions,
        original_ports: &[InnerPort],
        config: Option<&Config>,
        free_ports: impl Iterator<Item = u16>,
    ) -> Result<Self, GuardError> {
        let inner = inner_ports(options, original_ports, config)?;
        let on_machine = free_ports.take(inner.len()).collect();
        let is_in_machine_network = options.allow_outbound && config.is_none();
        if !is_in_machine_network {
            return Ok(Self { on_machine, inner });
        }
        // The guard forwards directly to the ports on which the clone listens.
        if let Some(taken) = inner.iter().find(|port| original_ports.contains(port)) {
            return usage(format!("the port {taken} is the original's; give another with --to"));
        }
        Ok(Self { on_machine: inner.iter().map(|port| port.number).collect(), inner: Vec::new() })
    }
}

/// Returns the port inside the clone for each `--listen`: those of `--to`, or by default the original's.
fn inner_ports(
    options: &CloneOptions,
    original_ports: &[InnerPort],
    config: Option<&Config>,
) -> Result<Vec<InnerPort>, GuardError> {
    if options.listen.is_empty() {
        return Ok(Vec::new());
    }
    let advice = format!(
        "give one --to for each --listen; the original has {}",
        if original_ports.is_empty() { "no known port".to_owned() } else { list(original_ports) }
    );
    let ports = if options.to.is_empty() { original_ports.to_vec() } else { options.to.clone() };
    // In a project, a port has to name one of the services, unless there is only one. Otherwise it must name none.
    let is_known = |port: &InnerPort| match (config, &port.service) {
        (Some(config), Some(service)) => config.services.contains_key(service),
        (Some(config), None) => config.services.len() == 1,
        (None, service) => service.is_none(),
    };
    if ports.len() == options.listen.len() && ports.iter().all(is_known) {
        Ok(ports)
    } else {
        usage(advice)
    }
}

/// The TCP ports on which the original accepts clients, numbered as inside its containers. They are those behind its
/// `--to`, in that order, or else the published ones, or else those on which it was seen listening. `config` is its
/// Compose configuration, if it is a project.
pub(super) fn ports_of_original(original: &Definition, config: Option<&Config>) -> Vec<InnerPort> {
    // Both iterators yield pairs of a service's name and a port. The name is empty unless the original is a project.
    let services = config.iter().flat_map(|config| &config.services);
    let published =
        services.flat_map(|(name, service)| service.ports.iter().map(move |port| (name, port)));
    let published = published.filter(|(_, port)| port.protocol == Protocol::Tcp);
    let listening = original.observed.iter().flat_map(|observed| &observed.ports);
    let listening = listening.flat_map(|(name, ports)| ports.iter().map(move |port| (name, port)));
    let listening = listening.filter(|(_, port)| port.protocol == Protocol::Tcp);

    let inner_port = |service: &String, number| InnerPort {
        service: (!service.is_empty()).then(|| service.clone()),
        number,
    };
    // An endpoint is a port of the machine. Either a container publishes it, or a process listens on it directly.
    let inner_port_behind = |endpoint: &Endpoint| {
        let publisher = published
            .clone()
            .find(|(_, entry)| entry.port().is_some_and(|on_host| on_host.number == endpoint.port));
        if let Some((name, entry)) = publisher {
            return inner_port(name, entry.target);
        }
        match listening.clone().find(|(_, port)| port.number == endpoint.port) {
            Some((name, _)) => inner_port(name, endpoint.port),
            None => InnerPort { service: None, number: endpoint.port },
        }
    };
    if !original.options.to.is_empty() {
        return original.options.to.iter().map(inner_port_behind).collect();
    }
    let mut ports: BTreeSet<_> =
        published.map(|(name, entry)| inner_port(name, entry.target)).collect();
    if ports.is_empty() {
        ports.extend(listening.map(|(name, port)| inner_port(name, port.number)));
    }
    ports.into_iter().collect()
}
