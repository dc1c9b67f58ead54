//! Refuses a Compose service that the guard could not kill, and warns of settings that limit a failover.

use super::config::{Published, Service};
use crate::error::GuardError;

/// Fails if the service would have processes or containers that the guard cannot kill. The guard is the process that
/// supervises the project, and it kills the project through its control group before another machine takes over.
pub(super) fn check_confinable(name: &str, service: &Service) -> Result<(), GuardError> {
    let why = if service.cgroup_parent.is_some() {
        "cgroup_parent, but the guard needs that to kill it; remove the line"
    } else if service.pre_start.is_some() {
        // `createPreStartContainer` in Compose's `pkg/compose/pre_start.go`.
        "pre_start, whose containers the guard cannot kill; make that a service which it depends on"
    } else if service.provider.is_some() || service.models.is_some() {
        "a provider or models, which run outside its containers; remove them"
    } else {
        return Ok(());
    };
    Err(GuardError::Input(format!("the service {name} has {why}")))
}

/// What the user should know about the service's privileges and published ports.
pub(super) fn service_notes(name: &str, service: &Service) -> Vec<String> {
    let mut notes = Vec::new();
    if service.privileged || service.has_docker_socket() {
        notes.push(format!(
            "{name} controls its machine, so it can start processes that the guard does not kill"
        ));
    }
    for port in service.ports.iter().filter_map(Published::port) {
        if let Some(host) = port.ip {
            notes.push(format!("{name} publishes the port {} only at {host}", port.number));
        }
    }
    notes
}
