//! Rewrites the Compose configuration of an application for `app clone`, which runs a copy beside the original.
//!
//! The clone must not be able to affect the original or its clients. So it gets names and networks of its own,
//! publishes no port, and can only read the paths that it shares. By default it cannot connect outwards either, not
//! even through a Unix socket. A service that could escape these limits is refused.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use litefs_py_guard::compose::config::{Config, Resource, Service, Text, Volume};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::isolation::Outbound;

/// The bridge option that gives the host no address in a network. Without it, an internal network still reaches all that
/// listens on the host (Docker's manual, "Bridge network driver").
const WITHOUT_MACHINE: &str = "com.docker.network.bridge.inhibit_ipv4";

/// With one of these, a container can mount or open what it was not given (`capabilities(7)`).
const ESCAPING_CAPABILITIES: [&str; 5] =
    ["ALL", "SYS_ADMIN", "SYS_MODULE", "SYS_RAWIO", "DAC_READ_SEARCH"];

/// The drivers for logs that send nothing away from the machine.
const LOCAL_LOGGING: [&str; 4] = ["json-file", "local", "journald", "none"];

/// Turns the Compose configuration of an original into that of its clone.
pub(super) struct ProjectCloner<'a> {
    /// The clone's project name.
    pub name: &'a str,
    /// The directories in which each machine has the project's files, for the original and for the clone.
    pub original_directory: &'a Path,
    pub clone_directory: &'a Path,
    /// The original's replicated paths, relative to its directory on the mount. The clone gets copies of them.
    pub places: &'a [PathBuf],
    /// The paths of the machine that the original replicates, as given to `--replicate`.
    pub replicated: &'a [PathBuf],
    /// Whether the clone may connect to anything but itself.
    pub outbound: Outbound,
}

/// Why a service could reach the original even from networks of its own, or `None` if it could not.
fn escape_of(service: &Service) -> Option<&'static str> {
    let is_foreign = |mode: &str| mode == "host" || mode.starts_with("container:");
    let shares = |key| service.rest.get(key).and_then(Value::as_str).is_some_and(is_foreign);
    let mut sources = service.volumes.iter().filter_map(Volume::bind_source);
    let listed = |key| service.rest.get(key).and_then(Value::as_array).into_iter().flatten();
    let is_escaping = |name: &str| {
        ESCAPING_CAPABILITIES.contains(&name.to_uppercase().trim_start_matches("CAP_"))
    };
    let is_privileged = service.privileged
        || listed("cap_add").filter_map(Value::as_str).any(is_escaping)
        || listed("post_start").chain(listed("pre_stop")).any(|hook| hook["privileged"] == true);
    if is_privileged || service.has_docker_socket() || shares("pid") {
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
    /// Maps a path in the original's project directory to the clone's. Other paths stay the same.
    pub fn relocate(&self, path: &Path) -> PathBuf {
        path.strip_prefix(self.original_directory)
            .map_or_else(|_| path.to_owned(), |within| self.clone_directory.join(within))
    }

    /// Rewrites `config` for the clone, and returns notes for the user. Fails if a service cannot be isolated.
    pub fn change(&self, config: &mut Config) -> Result<Vec<String>, GuardError> {
        config.check_keys()?;
        let mut notes = Vec::new();
        self.name.clone_into(&mut config.name);
        self.bind_directories(config);
        let shared = self.change_volumes(config);
        for (name, service) in &mut config.services {
            if let Some(why) = escape_of(service) {
                return Err(GuardError::Input(format!(
                    "the service {name} {why}, so its clone could change the original; leave it out with --without {name}"
                )));
            }
            let mut sources = service.volumes.iter().filter_map(|entry| entry.source.as_ref());
            if let Some(volume) = sources.find(|it| shared.contains(it.escaped()))
                && self.outbound == Outbound::Blocked
            {
                return Err(GuardError::Input(format!(
                    "the service {name} shares the volume {} with the original, so its clone could connect to sockets in there; \
                     leave it out with --without {name}, or give --allow-outbound",
                    volume.plain()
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
            *file = Text::from_path(&self.relocate(&file.path()));
        }
        Ok(notes)
    }

    /// Turns each use of a volume that is really a directory of the machine into a bind mount. The clone's supervisor can
    /// serve a bind from a read-only overlay of the machine's files.
    fn bind_directories(&self, config: &mut Config) {
        for entry in config.services.values_mut().flat_map(|service| &mut service.volumes) {
            let key = entry.source.as_ref().map_or("", Text::escaped);
            let directory = config.volumes.get(key).and_then(Resource::bound_directory);
            if let Some(mut directory) = directory
                && !self.is_replicated(key)
            {
                directory.extend(entry.rest.get("volume").and_then(|it| it["subpath"].as_str()));
                let bind = Volume::strict_bind(&directory, entry.target.clone());
                *entry = Volume { read_only: entry.read_only, ..bind };
            }
        }
    }

    fn is_replicated(&self, volume: &str) -> bool {
        self.places.contains(&Path::new("volumes").join(volume))
    }

    /// Gives the volumes names of the clone's own. Returns the keys of those whose files the original still has too,
    /// such as external volumes and network shares.
    fn change_volumes(&self, config: &mut Config) -> BTreeSet<String> {
        let mut shared = BTreeSet::new();
        for (key, volume) in &mut config.volumes {
            let name = Some(format!("{}_{key}", self.name));
            let is_in_memory =
                volume.driver_opts.get("type").is_some_and(|it| it.escaped() == "tmpfs");
            let has_driver = volume.driver.as_ref().is_some_and(|driver| driver != "local");
            if self.is_replicated(key) {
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

    /// Removes a service's name, ports, labels, devices and fixed addresses, and makes its shared mounts read-only.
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
        for key in ["device_cgroup_rules", "external_links", "mac_address"] {
            service.rest.remove(key);
        }
        // Docker sends the logs from the machine's network, and its default may be such a driver too.
        let driver = service.rest.get("logging").and_then(|it| it["driver"].as_str());
        if self.outbound == Outbound::Blocked
            && !driver.is_some_and(|it| LOCAL_LOGGING.contains(&it))
        {
            service.rest.insert("logging".to_owned(), json!({"driver": "local"}));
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
                    entry.source = Some(Text::from_path(&self.relocate(&source)));
                    !source.starts_with(self.original_directory)
                        && !self.replicated.iter().any(|it| source.starts_with(it))
                }
                None => {
                    entry.source.as_ref().is_some_and(|it| shared_volumes.contains(it.escaped()))
                }
            };
            if is_shared && !std::mem::replace(&mut entry.read_only, true) {
                cov_mark::hit!(shared_path_becomes_read_only);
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
            original_directory: "/apps/shop".as_ref(),
            clone_directory: "/apps/copy".as_ref(),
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

    #[test]
    fn a_cloned_project_has_no_name_port_network_or_writable_path_of_its_original() {
        cov_mark::check!(shared_path_becomes_read_only);
        let volume = |key| json!({"type": "volume", "source": key, "target": "/b"});
        let mut model = json!({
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
        let copy = cloned(model.clone(), Outbound::Allowed).unwrap();
        for gone in ["shop", "orders", "traefik", "published", "172.20", "host"] {
            assert!(!copy.to_string().contains(gone), "{gone}: {copy}");
        }
        let entries = copy["services"]["web"]["volumes"].as_array().unwrap();
        let is_read_only: Vec<_> = entries.iter().map(|it| it["read_only"] == true).collect();
        assert_eq!(is_read_only, [false, false, true, false, true, false]);
        assert_eq!(copy["networks"]["proxy"], json!({"name": "copy_proxy"}));
        assert!(cloned(model.clone(), Outbound::Blocked).unwrap_err().contains("the volume nas"));
        model["volumes"]["nas"] = json!({"driver_opts": {"o": "bind", "device": "/mnt/nas"}});
        model["services"]["mail"]["logging"] = json!({"driver": "gelf"});
        let copy = cloned(model, Outbound::Blocked).unwrap();
        let nas = &copy["services"]["web"]["volumes"][4];
        assert_eq!((&nas["source"], &nas["read_only"]), (&json!("/mnt/nas"), &json!(true)));
        assert_eq!(copy["services"]["mail"]["logging"]["driver"], "local");
        let closed = json!({"name": "copy_proxy", "internal": true, "driver_opts": {WITHOUT_MACHINE: "true"}});
        assert_eq!(copy["networks"]["proxy"], closed);
        assert_eq!(copy["networks"]["default"]["internal"], true);
    }

    #[test]
    fn a_service_that_could_reach_the_original_is_refused() {
        for service in [
            json!({"privileged": true}),
            json!({"pid": "host"}),
            json!({"use_api_socket": true}),
            json!({"cap_add": ["cap_sys_admin"]}),
            json!({"post_start": [{"privileged": true}]}),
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
