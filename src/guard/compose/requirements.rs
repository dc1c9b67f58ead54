//! Lists what a Compose project needs of each machine that may run it, such as devices, ports and external networks.
//!
//! Each item is a [`Need`], and a machine that does not meet one is not chosen for a failover. There are two sources:
//!
//! - [`needs_of`] derives needs from the project's Compose files. Every machine does that for itself.
//! - [`observe_needs`] runs on the machine where `litefs-py app add` takes the project over. It looks at the networks
//!   and directories there, to learn what the files do not say.
//!
//! The [`Model`] is the project's parsed configuration. The [`Layout`] says which of its volumes are replicated, and
//! which stay on each machine.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::config::{Device, Published, Resource};
use super::docker::Docker;
use super::layout::Layout;
use super::model::Model;
use crate::error::GuardError;
use crate::needs::Need;
use crate::observation::FileId;
use crate::places::{has_files, is_machine_specific};
use litefs_py_mesh::http::percent_encode_path;

/// The paths that the containers get from each machine's own disk: the sources of unreplicated bind mounts, and the
/// files of secrets and configs. Paths within the `project_directories` are left out.
fn paths_outside_project(
    model: &Model,
    layout: &Layout,
    project_directories: &[&Path],
) -> BTreeSet<PathBuf> {
    let is_outside =
        |path: &PathBuf| !project_directories.iter().any(|directory| path.starts_with(directory));
    layout
        .local_bind_sources()
        // The system's places for devices, temporary files, logs and caches differ on each machine anyway.
        .filter(|path| !is_machine_specific(path))
        .cloned()
        .chain(model.config.files())
        .filter(is_outside)
        .collect()
}

/// The needs that follow from the project's files. `floating_ip` is the address that moves with the application, which
/// no machine needs to have beforehand.
pub fn needs_of(
    model: &Model,
    layout: &Layout,
    project_directories: &[&Path],
    floating_ip: Option<IpAddr>,
) -> Vec<Need> {
    let config = &model.config;
    let outside_paths = paths_outside_project(model, layout, project_directories);
    let mut needs: Vec<_> = outside_paths.into_iter().map(Need::Path).collect();
    for service in config.services.values().filter(|service| service.replicas() > 0) {
        // A source that is no absolute path is a name of the Container Device Interface (CDI).
        let devices = service.devices.iter().map(Device::source);
        needs.extend(devices.filter(|source| source.is_absolute()).map(Need::Path));
        if service.needs_gpu() {
            needs.push(Need::Gpu);
        }
        needs.extend(service.runtime.clone().map(Need::Runtime));
        if let Some(container) = service.container_name.clone() {
            needs.push(Need::FreeName { container, project: config.name.clone() });
        }
        for port in service.ports.iter().filter_map(Published::port) {
            if let Some(ip) = port.ip
                && !ip.is_loopback()
                && Some(ip) != floating_ip
            {
                needs.push(Need::Address(ip));
            }
            needs.push(Need::FreePort(port));
        }
    }
    // An unreplicated named volume has to exist if it is external, and so does the directory that its driver binds.
    for (key, volume) in config.volumes.iter().filter(|(key, _)| layout.is_local_volume(key)) {
        if volume.external {
            needs.push(Need::Volume(volume.name.clone().unwrap_or_else(|| key.clone())));
        }
        needs.extend(volume.bound_directory().map(Need::Path));
    }
    for (name, network) in config.named_networks() {
        needs.extend(parent_interface(network).map(Need::Interface));
        if network.external {
            needs.push(Need::Network { name: name.clone(), creation: None });
        }
    }
    needs
}

/// The interface that a macvlan or an ipvlan network is on. For the parent `eth0.10`, it is `eth0`, because Docker
/// creates the VLAN interface by itself.
fn parent_interface(network: &Resource) -> Option<String> {
    Some(network.driver_opts.get("parent")?.plain().split('.').next()?.to_owned())
}

/// The body of the Docker request with which another machine creates a network like `network`, which is Docker's
/// description of the one on this machine.
///
/// The subnet that Docker has chosen here may be taken on the other machine. So the addresses (`IPAM`) are copied only
/// if something depends on them: the project's configuration, another driver than `bridge`, or IPv6.
fn creation_request(name: &str, network: &Value, config_uses_subnet: bool) -> Value {
    let mut body = json!({"Name": name, "CheckDuplicate": true});
    for key in ["Driver", "Internal", "Attachable", "EnableIPv6", "Options", "Labels"] {
        body[key] = network[key].clone();
    }
    if config_uses_subnet
        || network["Driver"].as_str().is_some_and(|driver| driver != "bridge")
        || network["EnableIPv6"] == true
    {
        body["IPAM"] = network["IPAM"].clone();
    }
    body
}

/// Guesses whether the project's configuration, as JSON text, has an address in the first subnet of `network`, such as
/// a fixed one or that of a trusted proxy. For the subnet `172.20.0.0/16`, it searches for `172.20.`.
fn mentions_subnet(config_text: &str, network: &Value) -> bool {
    let Some(subnet) = network["IPAM"]["Config"][0]["Subnet"].as_str() else { return false };
    let Some((first_octets, _)) = subnet.rsplit_once('.') else { return false };
    config_text.contains(&format!("{}.", first_octets.trim_end_matches(".0")))
}

/// The needs that only this machine can tell: how the project's external networks were made, and which directories must
/// not be empty.
pub async fn observe_needs(
    docker: &Docker,
    model: &Model,
    layout: &Layout,
) -> Result<Vec<Need>, GuardError> {
    let mut needs = Vec::new();
    let config_text = serde_json::to_string(&model.config).unwrap_or_default();
    for (name, _) in model.config.named_networks().filter(|(_, network)| network.external) {
        let network: Value = docker
            .get(&format!("/networks/{}", percent_encode_path(name)))
            .await?
            .unwrap_or_default();
        // This is `parent_interface`, for Docker's description of the network.
        let parent =
            network["Options"]["parent"].as_str().and_then(|parent| parent.split('.').next());
        needs.extend(parent.map(|name| Need::Interface(name.to_owned())));
        let config_uses_subnet = mentions_subnet(&config_text, &network);
        needs.push(Need::Network {
            name: name.clone(),
            creation: Some(creation_request(name, &network, config_uses_subnet)),
        });
    }

    // A directory that is only read, or that is on another disk or a share, is expected to have its files on each
    // machine.
    let root = FileId::at("/".as_ref());
    for path in paths_outside_project(model, layout, &[model.directory()]) {
        let mut mounts_of_path =
            model.config.mounts().filter(|(_, entry)| entry.bind_source().as_ref() == Some(&path));
        let is_only_read = mounts_of_path.all(|(_, entry)| entry.read_only);
        let is_on_other_device =
            FileId::at(&path).zip(root).is_some_and(|(file, root)| !file.is_on_device_of(root));
        if path.is_dir() && (is_only_read || is_on_other_device) && has_files(&path, &[]) {
            needs.push(Need::Content(path));
        }
    }
    Ok(needs)
}
