//! Lists what a Compose project needs of each machine that may run it, such as devices, ports and external networks.
//!
//! Each item is a [`Need`], and a machine that does not meet one is not chosen for a failover. [`needs_of`] derives
//! them from the project's files, on every machine. [`observe_needs`] adds what only the machine shows on which
//! `litefs-py app add` runs. The [`Model`] is the project's configuration, and the [`Layout`] says which of its volumes
//! stay on each machine instead of being replicated.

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
use crate::places::{belongs_to_the_machine, has_files};
use litefs_py_mesh::http::percent_encode_path;

/// The paths outside the project's `own` directories that its containers get from each machine: unreplicated bind
/// mounts, and the files of secrets and configs.
fn foreign_paths(model: &Model, layout: &Layout, own: &[&Path]) -> BTreeSet<PathBuf> {
    let binds =
        layout.local.difference(&layout.anonymous).filter(|path| path.is_absolute()).cloned();
    let is_foreign = |path: &PathBuf| !own.iter().any(|directory| path.starts_with(directory));
    binds
        .filter(|path| !belongs_to_the_machine(path))
        .chain(model.config.files())
        .filter(is_foreign)
        .collect()
}

/// The needs that follow from the project's files. `own` has the project's directories. `floating` is the IP address
/// that moves with the application, which no machine needs to have beforehand.
pub fn needs_of(
    model: &Model,
    layout: &Layout,
    own: &[&Path],
    floating: Option<IpAddr>,
) -> Vec<Need> {
    let config = &model.config;
    let mut needs: Vec<_> = foreign_paths(model, layout, own).into_iter().map(Need::Path).collect();
    for service in config.services.values().filter(|service| service.replicas() > 0) {
        needs.extend(
            service
                .devices
                .iter()
                .map(Device::source)
                .filter(|it| it.is_absolute())
                .map(Need::Path),
        );
        if service.needs_gpu() {
            needs.push(Need::Gpu);
        }
        needs.extend(service.runtime.clone().map(Need::Runtime));
        let name = service.container_name.clone();
        needs.extend(
            name.map(|container| Need::FreeName { container, project: config.name.clone() }),
        );
        for port in service.ports.iter().filter_map(Published::port) {
            needs.extend(
                port.ip.filter(|ip| !ip.is_loopback() && Some(*ip) != floating).map(Need::Address),
            );
            needs.push(Need::FreePort(port));
        }
    }
    for (key, volume) in
        config.volumes.iter().filter(|(key, _)| layout.local.contains(Path::new(key)))
    {
        if volume.external {
            needs.push(Need::Volume(volume.name.clone().unwrap_or_else(|| key.clone())));
        }
        needs.extend(volume.bound_directory().map(Need::Path));
    }
    for (name, network) in config.named_networks() {
        needs.extend(parent_of(network).map(Need::Interface));
        if network.external {
            needs.push(Need::Network { name: name.clone(), creation: None });
        }
    }
    needs
}

/// The interface that a macvlan or an ipvlan network is on, without the number of a VLAN, whose interface Docker makes
/// by itself.
fn parent_of(network: &Resource) -> Option<String> {
    Some(network.driver_opts.get("parent")?.plain().split('.').next()?.to_owned())
}

/// The body of the request that creates a network like `found`. Addresses that Docker has chosen may be taken on
/// another machine, so they are kept only if something depends on them: with `keeps_addresses`, with another driver
/// than `bridge`, or with IPv6.
fn creation_of(name: &str, found: &Value, keeps_addresses: bool) -> Value {
    let mut body = json!({"Name": name, "CheckDuplicate": true});
    for key in ["Driver", "Internal", "Attachable", "EnableIPv6", "Options", "Labels"] {
        body[key] = found[key].clone();
    }
    if keeps_addresses
        || found["Driver"].as_str().is_some_and(|driver| driver != "bridge")
        || found["EnableIPv6"] == true
    {
        body["IPAM"] = found["IPAM"].clone();
    }
    body
}

/// The needs that only this machine can tell: how the project's external networks were made, and which directories must
/// not be empty.
pub async fn observe_needs(
    docker: &Docker,
    model: &Model,
    layout: &Layout,
) -> Result<Vec<Need>, GuardError> {
    let mut needs = Vec::new();
    let text = serde_json::to_string(&model.config).unwrap_or_default();
    for (name, _) in model.config.named_networks().filter(|(_, network)| network.external) {
        let found: Value = docker
            .get(&format!("/networks/{}", percent_encode_path(name)))
            .await?
            .unwrap_or_default();
        let parent =
            found["Options"]["parent"].as_str().and_then(|parent| parent.split('.').next());
        needs.extend(parent.map(|name| Need::Interface(name.to_owned())));
        // The project depends on the subnet if its configuration has an address that begins like it, such as a fixed
        // one or that of a trusted proxy.
        let subnet =
            found["IPAM"]["Config"][0]["Subnet"].as_str().and_then(|it| it.rsplit_once('.'));
        let is_named = subnet
            .is_some_and(|(start, _)| text.contains(&format!("{}.", start.trim_end_matches(".0"))));
        needs.push(Need::Network {
            name: name.clone(),
            creation: Some(creation_of(name, &found, is_named)),
        });
    }
    let root = FileId::at("/".as_ref());
    // A directory that is only read, or that is on another disk or a share, is expected to have its files on each
    // machine.
    for path in foreign_paths(model, layout, &[model.directory()]) {
        let mut uses =
            model.config.mounts().filter(|(_, entry)| entry.bind_source().as_ref() == Some(&path));
        let is_only_read = uses.all(|(_, entry)| entry.read_only);
        let is_mounted =
            FileId::at(&path).zip(root).is_some_and(|(own, root)| !own.is_on_device_of(root));
        if path.is_dir() && (is_only_read || is_mounted) && has_files(&path, &[]) {
            needs.push(Need::Content(path));
        }
    }
    Ok(needs)
}
