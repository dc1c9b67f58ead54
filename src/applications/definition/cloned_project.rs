//! Rule 165: changes the Compose file of a project so that a copy can run beside it, and shares nothing that it can change.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use litefs_py_guard::compose::config::{Config, Resource, Service, Text};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::Outbound;

/// An internal network still reaches all that listens on the machine, unless that has no address in it (Docker's manual,
/// "Bridge network driver").
const WITHOUT_MACHINE: &str = "com.docker.network.bridge.inhibit_ipv4";

pub(super) struct ProjectCloner<'a> {
    /// The clone's project name.
    pub name: &'a str,
    /// The machines' copies of the original project and of the clone.
    pub directories: (&'a Path, &'a Path),
    /// The original's replicated places, and the paths of the machine among them.
    pub places: &'a [PathBuf],
    pub replicated: &'a [PathBuf],
    pub outbound: Outbound,
}

/// Why a service would reach the original, whatever its networks.
fn escape_of(service: &Service) -> Option<&'static str> {
    let is_foreign = |mode: &str| mode == "host" || mode.starts_with("container:");
    let shares = |key| service.rest.get(key).and_then(Value::as_str).is_some_and(is_foreign);
    let mut sources =
        service.volumes.iter().filter_map(litefs_py_guard::compose::config::Volume::bind_source);
    if service.privileged || service.has_docker_socket() || shares("pid") {
        Some("controls its machine")
    } else if sources.any(|it| {
        ["/run", "/var/run"]
            .iter()
            .any(|run| it.starts_with(run) || Path::new(run).starts_with(&it))
    }) {
        Some("has sockets of its machine")
    } else if shares("ipc")
        || service
            .network_mode
            .iter()
            .chain(&service.volumes_from)
            .any(|it| it.starts_with("container:"))
    {
        Some("shares a part of a container outside the project")
    } else {
        None
    }
}

impl ProjectCloner<'_> {
    pub fn relocate(&self, path: &Path) -> PathBuf {
        let (original, own) = self.directories;
        path.strip_prefix(original).map_or_else(|_| path.to_owned(), |within| own.join(within))
    }

    /// Returns what the user should know.
    pub fn change(&self, config: &mut Config) -> Result<Vec<String>, GuardError> {
        let mut notes = Vec::new();
        self.name.clone_into(&mut config.name);
        let shared = self.change_volumes(config);
        for (name, service) in &mut config.services {
            if let Some(why) = escape_of(service) {
                return Err(GuardError::Input(format!(
                    "the service {name} {why}, so its clone could change the original; leave it out with --without {name}"
                )));
            }
            self.change_service(name, service, &shared, &mut notes);
        }
        config.networks.entry("default".to_owned()).or_default();
        for (key, network) in &mut config.networks {
            *network =
                Resource { name: Some(format!("{}_{key}", self.name)), ..Resource::default() };
            if self.outbound == Outbound::Blocked {
                network.rest.insert("internal".to_owned(), true.into());
                network.driver_opts.insert(WITHOUT_MACHINE.to_owned(), Text::new("true"));
            }
        }
        let resources = config.secrets.values_mut().chain(config.configs.values_mut());
        for file in resources.filter_map(|one| one.file.as_mut()) {
            *file = Text::of_path(&self.relocate(&file.path()));
        }
        Ok(notes)
    }

    /// Returns the keys of the volumes whose files the original has too, such as those of a share.
    fn change_volumes(&self, config: &mut Config) -> BTreeSet<String> {
        let mut shared = BTreeSet::new();
        for (key, volume) in &mut config.volumes {
            let name = Some(format!("{}_{key}", self.name));
            let is_in_memory =
                volume.driver_opts.get("type").is_some_and(|it| it.escaped() == "tmpfs");
            let has_driver = volume.driver.as_ref().is_some_and(|driver| driver != "local");
            if self.places.contains(&Path::new("volumes").join(key)) {
                *volume = Resource { name, ..Resource::default() };
                continue;
            }
            if volume.external || has_driver || !(volume.driver_opts.is_empty() || is_in_memory) {
                shared.insert(key.clone());
            }
            if !volume.external {
                volume.name = name;
            }
        }
        shared
    }

    fn change_service(
        &self,
        name: &str,
        service: &mut Service,
        shared_volumes: &BTreeSet<String>,
        notes: &mut Vec<String>,
    ) {
        service.container_name = None;
        service.ports.clear();
        // A proxy such as Traefik would send the original's clients here.
        service.labels.clear();
        for key in ["external_links", "mac_address"] {
            service.rest.remove(key);
        }
        if !std::mem::take(&mut service.devices).is_empty() {
            notes.push(format!("{name} gets no devices"));
        }
        if service.network_mode.take_if(|mode| mode != "none" && !mode.contains(':')).is_some() {
            service.rest.insert("networks".to_owned(), json!({"default": null}));
        }
        let networks = service.rest.get_mut("networks").and_then(Value::as_object_mut);
        for attachment in networks.into_iter().flatten().filter_map(|(_, it)| it.as_object_mut()) {
            attachment.retain(|key, _| key == "aliases");
        }
        for entry in &mut service.volumes {
            let is_shared = match entry.bind_source() {
                Some(source) => {
                    entry.source = Some(Text::of_path(&self.relocate(&source)));
                    !source.starts_with(self.directories.0)
                        && !self.replicated.iter().any(|it| source.starts_with(it))
                }
                None => {
                    entry.source.as_ref().is_some_and(|it| shared_volumes.contains(it.escaped()))
                }
            };
            if is_shared && !std::mem::replace(&mut entry.read_only, true) {
                let target = entry.target.plain();
                notes.push(format!(
                    "{name} can only read {target}, because the original has that too"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cloned(model: Value, outbound: Outbound) -> Result<Value, String> {
        let cloner = ProjectCloner {
            name: "copy",
            directories: ("/apps/shop".as_ref(), "/apps/copy".as_ref()),
            places: &["volumes/db".into()],
            replicated: &["/srv/uploads".into()],
            outbound,
        };
        let mut config: Config = serde_json::from_value(model).unwrap();
        cloner.change(&mut config).map_err(|error| error.to_string())?;
        Ok(serde_json::to_value(config).unwrap())
    }

    fn bind(source: &str) -> Value {
        json!({"type": "bind", "source": source, "target": "/a"})
    }

    /// Rule 165.
    #[test]
    fn a_cloned_project_has_no_name_port_network_or_writable_path_of_its_original() {
        let volume = |key| json!({"type": "volume", "source": key, "target": "/b"});
        let model = json!({
            "name": "shop",
            "services": {
                "web": {
                    "container_name": "shop", "labels": {"traefik.enable": "true"},
                    "ports": [{"published": "80", "target": 80}],
                    "networks": {"proxy": {"ipv4_address": "172.20.0.5", "aliases": ["www"]}},
                    "volumes": [bind("/apps/shop/data"), bind("/srv/uploads/a"), bind("/srv/media"), volume("db"), volume("nas"), volume("cache")],
                },
                "mail": {"network_mode": "host"},
            },
            "networks": {"proxy": {"name": "proxy", "external": true}},
            "volumes": {"db": {"name": "orders", "external": true}, "nas": {"name": "nas", "external": true}, "cache": {"name": "shop_cache"}},
        });
        let copy = cloned(model.clone(), Outbound::Blocked).unwrap();
        for gone in ["shop", "orders", "traefik", "published", "172.20", "host"] {
            assert!(!copy.to_string().contains(gone), "{gone}: {copy}");
        }
        let entries = copy["services"]["web"]["volumes"].as_array().unwrap();
        let is_read_only: Vec<_> = entries.iter().map(|it| it["read_only"] == true).collect();
        assert_eq!(is_read_only, [false, false, true, false, true, false]);
        let closed = json!({"name": "copy_proxy", "internal": true, "driver_opts": {WITHOUT_MACHINE: "true"}});
        assert_eq!(copy["networks"]["proxy"], closed);
        assert_eq!(copy["networks"]["default"]["internal"], true);
        let open = cloned(model, Outbound::Allowed).unwrap();
        assert_eq!(open["networks"]["proxy"], json!({"name": "copy_proxy"}));
    }

    #[test]
    fn a_service_that_could_reach_the_original_is_refused() {
        for service in [
            json!({"privileged": true}),
            json!({"pid": "host"}),
            json!({"network_mode": "container:vpn"}),
            json!({"volumes": [bind("/run/postgresql")]}),
            json!({"volumes": [bind("/")]}),
        ] {
            let refusal =
                cloned(json!({"services": {"web": service}}), Outbound::Allowed).unwrap_err();
            assert!(refusal.contains("--without web"), "{refusal}");
        }
    }
}
