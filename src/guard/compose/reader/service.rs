//! Parses the keys of a Compose file that say what a machine must provide for a service, such as its volumes and ports.
//!
//! The input is YAML as JSON values, whose variables have been replaced. A service may be defined in several *parts*,
//! by further files or by `extends`, and [`merge`] adds one part after the other.

use std::path::Path;

use serde_json::Value;

use super::{items, locate, scalar};
use crate::compose::config::{
    Build, Deploy, Device, Published, Resource, Service, Text, Volume, VolumeKind,
};
use crate::observation::Protocol;

/// Merges one `part` of a service into what the earlier parts have said. Single values replace earlier ones, and lists
/// are extended. A volume replaces one with the same target. The part's paths are relative to `directory`.
/// Unlike in Compose, `build` and `deploy` are replaced as a whole, and `privileged` stays on once a part has set it.
pub fn merge(service: &mut Service, part: &Value, directory: &Path) {
    for (key, field) in [
        ("image", &mut service.image),
        ("container_name", &mut service.container_name),
        ("cgroup_parent", &mut service.cgroup_parent),
        ("runtime", &mut service.runtime),
    ] {
        *field = scalar(&part[key]).or(field.take());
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
        let context = scalar(build).or(scalar(&build["context"])).unwrap_or_else(|| ".".to_owned());
        let is_remote = context.contains("://") || context.starts_with("git@");
        let context = if is_remote {
            Text::new(&context)
        } else {
            Text::from_path(&locate(directory, &context))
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
    for entry in items(&part["volumes"]).iter().filter_map(|entry| parse_volume(entry, directory)) {
        service.volumes.retain(|earlier| earlier.target != entry.target);
        service.volumes.push(entry);
    }
    service.ports.extend(items(&part["ports"]).iter().filter_map(parse_port));
    let devices = items(&part["devices"])
        .iter()
        .filter_map(|entry| scalar(entry).or(scalar(&entry["source"])));
    service.devices.extend(devices.map(|source| Device::Short(Text::new(&source))));
    service.profiles.extend(items(&part["profiles"]).iter().filter_map(scalar));
    service.privileged |= is_true(&part["privileged"]);
}

/// Parses an entry of a service's `volumes`, in the short or the long syntax. Returns `None` if it has no target.
fn parse_volume(entry: &Value, directory: &Path) -> Option<Volume> {
    let (kind, source, target, read_only) = if let Some(short) = entry.as_str() {
        // The short syntax is `TARGET`, or `SOURCE:TARGET[:MODES]`.
        let fields: Vec<_> = short.split(':').collect();
        let source = if fields.len() > 1 { Some(fields[0].to_owned()) } else { None };
        let is_path = source.as_ref().is_some_and(|source| source.starts_with(['.', '/', '~']));
        let read_only =
            fields.get(2).is_some_and(|modes| modes.split(',').any(|mode| mode == "ro"));
        let kind = if is_path { VolumeKind::Bind } else { VolumeKind::Volume };
        (kind, source, (*fields.get(1).or(fields.first())?).to_owned(), read_only)
    } else {
        let kind = serde_json::from_value(entry["type"].clone()).unwrap_or_default();
        (kind, scalar(&entry["source"]), scalar(&entry["target"])?, is_true(&entry["read_only"]))
    };
    let resolved = |source: String| match kind {
        VolumeKind::Bind => Text::from_path(&locate(directory, &source)),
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

/// Parses an entry of a service's `ports`, in the short or the long syntax. Returns `None` for a range.
fn parse_port(entry: &Value) -> Option<Published> {
    let (host_ip, published, target, protocol) = if let Some(short) = scalar(entry) {
        // The short syntax is `[[HOST_IP:]PUBLISHED:]TARGET[/PROTOCOL]`.
        let (numbers, protocol) = short.split_once('/').unwrap_or((&short, "tcp"));
        let mut fields = numbers.rsplitn(3, ':').map(str::to_owned);
        let target = fields.next()?;
        let published = fields.next();
        (fields.next(), published, target, Some(protocol.to_owned()))
    } else {
        (
            scalar(&entry["host_ip"]),
            scalar(&entry["published"]),
            scalar(&entry["target"])?,
            scalar(&entry["protocol"]),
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

/// Parses the declaration of a volume, a network, a secret or a config.
pub fn parse_resource(declared: &Value, directory: &Path) -> Resource {
    let options = declared["driver_opts"].as_object().into_iter().flatten();
    Resource {
        name: scalar(&declared["name"]).or(scalar(&declared["external"]["name"])),
        external: is_true(&declared["external"]) || declared["external"].is_object(),
        driver: scalar(&declared["driver"]),
        driver_opts: options
            .filter_map(|(key, value)| Some((key.clone(), Text::new(&scalar(value)?))))
            .collect(),
        file: scalar(&declared["file"]).map(|file| Text::from_path(&locate(directory, &file))),
        ..Resource::default()
    }
}

fn is_true(value: &Value) -> bool {
    scalar(value).is_some_and(|text| text == "true")
}
