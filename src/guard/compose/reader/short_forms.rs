//! Expands the short forms of those keys of a service that concern its machine (the Compose specification, "Services").

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::compose::config::{
    Build, Deploy, Device, Published, Resource, Service, Text, Volume, VolumeKind,
};
use crate::observation::Protocol;
use crate::places::normalize;

/// The items of a list, or a single value.
pub fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        one => std::slice::from_ref(one),
    }
}

/// YAML may have made a number or a boolean of it.
pub fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

fn is_true(value: &Value) -> bool {
    text(value).is_some_and(|text| text == "true")
}

/// A path of a file in `directory`. A home directory is root's, who adds the project.
pub fn locate(directory: &Path, path: &str) -> PathBuf {
    let in_home = path.strip_prefix('~').map(|rest| PathBuf::from(format!("/root/{rest}")));
    normalize(&in_home.unwrap_or_else(|| directory.join(path)))
}

fn volume(entry: &Value, directory: &Path) -> Option<Volume> {
    let (kind, source, target, read_only) = if let Some(short) = entry.as_str() {
        let parts: Vec<_> = short.split(':').collect();
        let source = parts.first().filter(|_| parts.len() > 1).map(|source| (*source).to_owned());
        let is_path = source.as_ref().is_some_and(|source| source.starts_with(['.', '/', '~']));
        let read_only = parts.get(2).is_some_and(|modes| modes.split(',').any(|mode| mode == "ro"));
        let kind = if is_path { VolumeKind::Bind } else { VolumeKind::Volume };
        (kind, source, (*parts.get(1).or(parts.first())?).to_owned(), read_only)
    } else {
        let kind = serde_json::from_value(entry["type"].clone()).unwrap_or_default();
        (kind, text(&entry["source"]), text(&entry["target"])?, is_true(&entry["read_only"]))
    };
    let resolved = |source: String| match kind {
        VolumeKind::Bind => Text::of_path(&locate(directory, &source)),
        _ => Text::new(&source),
    };
    Some(Volume {
        source: source.map(resolved),
        kind,
        target: Text::new(&target),
        read_only,
        ..Volume::default()
    })
}

/// It leaves out ranges.
fn port(entry: &Value) -> Option<Published> {
    let (host_ip, published, target, protocol) = if let Some(short) = text(entry) {
        let (numbers, protocol) = short.split_once('/').unwrap_or((&short, "tcp"));
        let mut parts = numbers.rsplitn(3, ':').map(str::to_owned);
        let target = parts.next()?;
        let published = parts.next();
        (parts.next(), published, target, Some(protocol.to_owned()))
    } else {
        (
            text(&entry["host_ip"]),
            text(&entry["published"]),
            text(&entry["target"])?,
            text(&entry["protocol"]),
        )
    };
    Some(Published {
        host_ip: host_ip.and_then(|ip| ip.trim_matches(['[', ']']).parse().ok()),
        published,
        target: target.parse().ok()?,
        protocol: if protocol.as_deref() == Some("udp") { Protocol::Udp } else { Protocol::Tcp },
        ..Published::default()
    })
}

/// Lays what one file says about a service over what the earlier ones have said. Its paths are relative to `directory`.
pub fn merge(service: &mut Service, part: &Value, directory: &Path) {
    for (key, field) in [
        ("image", &mut service.image),
        ("container_name", &mut service.container_name),
        ("cgroup_parent", &mut service.cgroup_parent),
        ("runtime", &mut service.runtime),
    ] {
        *field = text(&part[key]).or(field.take());
    }
    for (key, field) in [
        ("pre_start", &mut service.pre_start),
        ("provider", &mut service.provider),
        ("models", &mut service.models),
        ("gpus", &mut service.gpus),
    ] {
        *field = part.get(key).cloned().or(field.take());
    }
    if let Some(build) = part.get("build") {
        let context = text(build).or(text(&build["context"])).unwrap_or_else(|| ".".to_owned());
        let is_remote = context.contains("://") || context.starts_with("git@");
        let context = if is_remote {
            Text::new(&context)
        } else {
            Text::of_path(&locate(directory, &context))
        };
        service.build = Some(Build { context, ..Build::default() });
    }
    if let Some(deploy) = part.get("deploy") {
        let replicas = deploy["replicas"].as_u64();
        service.deploy = Some(Deploy {
            replicas,
            resources: deploy.get("resources").cloned(),
            ..Deploy::default()
        });
    }
    for entry in items(&part["volumes"]).iter().filter_map(|entry| volume(entry, directory)) {
        service.volumes.retain(|earlier| earlier.target != entry.target);
        service.volumes.push(entry);
    }
    service.ports.extend(items(&part["ports"]).iter().filter_map(port));
    let devices =
        items(&part["devices"]).iter().filter_map(|entry| text(entry).or(text(&entry["source"])));
    service.devices.extend(devices.map(|source| Device::Short(Text::new(&source))));
    service.profiles.extend(items(&part["profiles"]).iter().filter_map(text));
    service.privileged |= is_true(&part["privileged"]);
}

pub fn resource(declared: &Value, directory: &Path) -> Resource {
    let options = declared["driver_opts"].as_object().into_iter().flatten();
    Resource {
        name: text(&declared["name"]).or(text(&declared["external"]["name"])),
        external: is_true(&declared["external"]) || declared["external"].is_object(),
        driver: text(&declared["driver"]),
        driver_opts: options
            .filter_map(|(key, value)| Some((key.clone(), Text::new(&text(value)?))))
            .collect(),
        file: text(&declared["file"]).map(|file| Text::of_path(&locate(directory, &file))),
        ..Resource::default()
    }
}
