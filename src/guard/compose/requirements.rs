//! What a project needs of each machine, as its files say and as this machine shows.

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

/// The paths outside the project that its containers get from each machine.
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

/// `own` has the project's directories, and `floating` is the address that comes with the application.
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
        needs.extend(service.needs_gpu().then_some(Need::Gpu));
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
        needs.extend(
            volume
                .external
                .then(|| Need::Volume(volume.name.clone().unwrap_or_else(|| key.clone()))),
        );
        needs.extend(volume.bound_directory().map(Need::Path));
    }
    for (name, network) in config.named_networks() {
        needs.extend(parent_of(network).map(Need::Interface));
        needs
            .extend(network.external.then(|| Need::Network { name: name.clone(), creation: None }));
    }
    needs
}

/// The interface that a macvlan or an ipvlan network is on. Docker makes that of a VLAN by itself.
fn parent_of(network: &Resource) -> Option<String> {
    Some(network.driver_opts.get("parent")?.plain().split('.').next()?.to_owned())
}

/// The request that makes a network like this one. Addresses that Docker has chosen may be taken on another machine, so
/// they are kept only if something depends on them.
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

/// What only this machine can tell: how its external networks were made, and which directories must not be empty.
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
        // A fixed address, or a setting such as a trusted proxy, begins like the subnet.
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
