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
const NO_HOST_ADDRESS_OPTION: &str = "com.docker.network.bridge.inhibit_ipv4";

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
    /// What the original replicates, relative to its directory on the mount, such as `volumes/db` for the volume `db`.
    /// The clone gets its own copies of these.
    pub replicated_on_mount: &'a [PathBuf],
    /// The paths of the machine that the original replicates, as given to `--replicate`.
    pub replicated_host_paths: &'a [PathBuf],
    /// Whether the clone may connect to anything but itself.
    pub outbound: Outbound,
}

/// Why a service could reach the original even from networks of its own, or `None` if it could not. `service.rest` has
/// the keys of the Compose file for which [`Service`] has no field.
fn why_not_isolable(service: &Service) -> Option<&'static str> {
    let is_foreign = |mode: &str| mode == "host" || mode.starts_with("container:");
    let shares_namespace =
        |key| service.rest.get(key).and_then(Value::as_str).is_some_and(is_foreign);
    let list_at = |key| service.rest.get(key).and_then(Value::as_array).into_iter().flatten();
    let is_escaping = |capability: &str| {
        ESCAPING_CAPABILITIES.contains(&capability.to_uppercase().trim_start_matches("CAP_"))
    };
    let is_privileged = service.privileged
        || list_at("cap_add").filter_map(Value::as_str).any(is_escaping)
        || list_at("post_start").chain(list_at("pre_stop")).any(|hook| hook["privileged"] == true);
    // The machine's daemons have their sockets in `/run`. A bind of `/` or `/var` contains them too.
    let overlaps_run = |source: PathBuf| {
        ["/run", "/var/run"]
            .iter()
            .any(|run| source.starts_with(run) || Path::new(run).starts_with(&source))
    };
    let binds_run = service.volumes.iter().filter_map(Volume::bind_source).any(overlaps_run);
    let mut borrowed = service.network_mode.iter().chain(&service.volumes_from);
    let uses_foreign_container = borrowed.any(|from| from.starts_with("container:"));

    if is_privileged || service.has_docker_socket() || shares_namespace("pid") {
        Some("controls its machine")
    } else if binds_run {
        Some("has sockets of its machine")
    } else if shares_namespace("ipc") || uses_foreign_container {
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
    pub fn rewrite(&self, config: &mut Config) -> Result<Vec<String>, GuardError> {
        // A key whose effect is unknown could defeat the isolation.
        config.check_keys()?;
        let mut notes = Vec::new();
        self.name.clone_into(&mut config.name);
        self.turn_directory_volumes_into_binds(config);
        let shared_volumes = self.shared_volumes(config);
        self.rename_volumes(config);
        for (name, service) in &mut config.services {
            if let Some(why) = why_not_isolable(service) {
                return Err(GuardError::Input(format!(
                    "the service {name} {why}, so its clone could change the original; leave it out with --without {name}"
                )));
            }
            // A volume that is shared with the original is read-only, but a socket in it would still accept connections.
            // `shared_volumes` has the keys as the Compose file spells them, with `$$` for `$`.
            let mut sources = service.volumes.iter().filter_map(|entry| entry.source.as_ref());
            if let Some(volume) = sources.find(|source| shared_volumes.contains(source.escaped()))
                && self.outbound == Outbound::Blocked
            {
                return Err(GuardError::Input(format!(
                    "the service {name} shares the volume {} with the original, so its clone could connect to sockets in there; \
                     leave it out with --without {name}, or give --allow-outbound",
                    volume.plain()
                )));
            }
            self.isolate_service(name, service, &mut notes);
            isolate_networks(service);
            self.protect_shared_mounts(name, service, &shared_volumes, &mut notes);
        }
        // Every network becomes a new one of the clone's own, also an external one and the implicit `default`.
        config.networks.entry("default".to_owned()).or_default();
        for (key, network) in &mut config.networks {
            *network =
                Resource { name: Some(format!("{}_{key}", self.name)), ..Resource::default() };
            if self.outbound == Outbound::Blocked {
                network.rest.insert("internal".to_owned(), true.into());
                network.driver_opts.insert(NO_HOST_ADDRESS_OPTION.to_owned(), Text::new("true"));
            }
        }
        let resources = config.secrets.values_mut().chain(config.configs.values_mut());
        for file in resources.filter_map(|resource| resource.file.as_mut()) {
            *file = Text::from_path(&self.relocate(&file.path()));
        }
        Ok(notes)
    }

    /// Turns each use of an unreplicated volume that is really a directory of the machine (`driver_opts` with `o: bind`)
    /// into a bind mount. The clone's supervisor can protect the source of a bind mount with a read-only overlay.
    fn turn_directory_volumes_into_binds(&self, config: &mut Config) {
        for entry in config.services.values_mut().flat_map(|service| &mut service.volumes) {
            let key = entry.source.as_ref().map_or("", Text::escaped);
            let directory = config.volumes.get(key).and_then(Resource::bound_directory);
            if let Some(mut directory) = directory
                && !self.is_replicated_volume(key)
            {
                // Append the entry's `volume.subpath`, if it has one.
                directory.extend(
                    entry.rest.get("volume").and_then(|options| options["subpath"].as_str()),
                );
                let bind = Volume::strict_bind(&directory, entry.target.clone());
                *entry = Volume { read_only: entry.read_only, ..bind };
            }
        }
    }

    fn is_replicated_volume(&self, volume: &str) -> bool {
        self.replicated_on_mount.contains(&Path::new("volumes").join(volume))
    }

    /// The keys of the *shared* volumes, whose files stay the same as the original's, such as external volumes and
    /// network shares.
    fn shared_volumes(&self, config: &Config) -> BTreeSet<String> {
        let mut shared = BTreeSet::new();
        for (key, volume) in &config.volumes {
            let is_in_memory =
                volume.driver_opts.get("type").is_some_and(|kind| kind.escaped() == "tmpfs");
            let has_other_driver = volume.driver.as_ref().is_some_and(|driver| driver != "local");
            // The local driver's options can name an NFS share, a device or a directory.
            let mounts_storage = !volume.driver_opts.is_empty() && !is_in_memory;
            if !self.is_replicated_volume(key)
                && (volume.external || has_other_driver || mounts_storage)
            {
                shared.insert(key.clone());
            }
        }
        shared
    }

    /// Gives the volumes that Compose creates names of the clone's own. A replicated volume becomes a plain one.
    fn rename_volumes(&self, config: &mut Config) {
        for (key, volume) in &mut config.volumes {
            let name = Some(format!("{}_{key}", self.name));
            if self.is_replicated_volume(key) {
                *volume = Resource { name, ..Resource::default() };
            } else if !volume.external {
                volume.name = name;
            }
        }
    }

    /// Removes a service's container name, ports, labels and devices, and keeps its logs on the machine if need be.
    fn isolate_service(&self, name: &str, service: &mut Service, notes: &mut Vec<String>) {
        service.container_name = None;
        service.ports.clear();
        // A proxy such as Traefik would send the original's clients here.
        service.labels.clear();
        for key in ["device_cgroup_rules", "external_links", "mac_address"] {
            service.rest.remove(key);
        }
        // Docker sends logs from the machine's network, so a remote logging driver would get past the block. Without a
        // driver, the engine's default applies, which may be a remote one too.
        let driver = service.rest.get("logging").and_then(|logging| logging["driver"].as_str());
        if self.outbound == Outbound::Blocked
            && !driver.is_some_and(|driver| LOCAL_LOGGING.contains(&driver))
        {
            service.rest.insert("logging".to_owned(), json!({"driver": "local"}));
        }
        if !service.devices.is_empty() {
            service.devices.clear();
            notes.push(format!("{name} gets no devices"));
        }
    }

    /// Points a service's binds to the clone's project directory, and makes read-only what it shares with the original.
    fn protect_shared_mounts(
        &self,
        name: &str,
        service: &mut Service,
        shared_volumes: &BTreeSet<String>,
        notes: &mut Vec<String>,
    ) {
        // The clone has its own copies of the project's directory and of all that is replicated. Any other bind is
        // shared.
        for entry in &mut service.volumes {
            let is_shared = match entry.bind_source() {
                Some(source) => {
                    entry.source = Some(Text::from_path(&self.relocate(&source)));
                    !source.starts_with(self.original_directory)
                        && !self
                            .replicated_host_paths
                            .iter()
                            .any(|replicated| source.starts_with(replicated))
                }
                None => entry
                    .source
                    .as_ref()
                    .is_some_and(|volume| shared_volumes.contains(volume.escaped())),
            };
            if is_shared && !entry.read_only {
                entry.read_only = true;
                cov_mark::hit!(shared_path_becomes_read_only);
                let target = entry.target.plain();
                notes.push(format!(
                    "{name} can only read {target}, because the original has that too"
                ));
            }
        }
    }
}

/// Moves a service into the clone's networks.
fn isolate_networks(service: &mut Service) {
    // A mode such as `host` or `bridge` is replaced by the clone's default network. `none` and `service:NAME` stay.
    if service.network_mode.as_ref().is_some_and(|mode| mode != "none" && !mode.contains(':')) {
        service.network_mode = None;
        service.rest.insert("networks".to_owned(), json!({"default": null}));
    }
    // Fixed addresses would not fit the new networks, so only the aliases stay.
    let networks = service.rest.get_mut("networks").and_then(Value::as_object_mut);
    for attachment in
        networks.into_iter().flatten().filter_map(|(_, options)| options.as_object_mut())
    {
        attachment.retain(|key, _| key == "aliases");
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
            replicated_on_mount: &["volumes/db".into()],
            replicated_host_paths: &["/srv/uploads".into()],
            outbound,
        };
        let mut config: Config = serde_json::from_value(model).unwrap();
        cloner.rewrite(&mut config).map_err(|error| error.to_string())?;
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
        let closed = json!({"name": "copy_proxy", "internal": true, "driver_opts": {NO_HOST_ADDRESS_OPTION: "true"}});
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
