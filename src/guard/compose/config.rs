//! A Compose file in its canonical form, as `docker compose config` prints it (compose-go, `types/types.go`).
//!
//! The *guard*, the process that supervises a project, reads the user's project into these types, and writes its own
//! override file with them. The fields have the names and meanings of the Compose specification. Only the keys that
//! litefs-py acts on have fields. The others are kept in `rest`, so nothing is lost when a project is written again.
//! [`known_keys`](super::known_keys) lists all keys that a project may have.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Not;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::observation::{Port, Protocol};
use crate::places::normalize;

/// A string as a Compose file has it: each dollar sign is doubled, so that Compose does not take it for a variable.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Text(String);

impl Text {
    /// Escapes a plain string.
    pub fn new(plain: &str) -> Self {
        Self(plain.replace('$', "$$"))
    }

    pub fn from_path(path: &Path) -> Self {
        Self::new(&path.to_string_lossy())
    }

    /// The string without its escapes.
    pub fn plain(&self) -> String {
        self.0.replace("$$", "$")
    }

    pub fn path(&self) -> PathBuf {
        self.plain().into()
    }

    /// The string as the file has it.
    pub fn escaped(&self) -> &str {
        &self.0
    }
}

/// The keys of a mapping that have no field of their own.
type Rest = Map<String, Value>;

/// A whole Compose file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Config {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub services: BTreeMap<String, Service>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Resource>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, Resource>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Resource>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub configs: BTreeMap<String, Resource>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// A volume, a network, a secret or a config, as the top level of the file declares it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resource {
    /// The name that Docker knows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Not::not")]
    pub external: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub driver: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub driver_opts: BTreeMap<String, Text>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<Text>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// An entry of `services`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build: Option<Build>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<Text>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entrypoint: Option<Vec<Text>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<Text>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, Option<Text>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, Text>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes_from: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tmpfs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Published>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub devices: Vec<Device>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<FileReference>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub configs: Vec<FileReference>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub depends_on: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub profiles: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_mode: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_grace_period: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cgroup_parent: Option<String>,
    #[serde(skip_serializing_if = "Not::not")]
    pub privileged: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scale: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deploy: Option<Deploy>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpus: Option<Value>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub ulimits: BTreeMap<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blkio_config: Option<Rest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pre_start: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub provider: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub models: Option<Value>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// The `build` section of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Build {
    /// A directory, or the URL of a repository.
    pub context: Text,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dockerfile: Option<Text>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// The `deploy` section of a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Deploy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resources: Option<Value>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// An entry of a service's `volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Volume {
    #[serde(rename = "type")]
    pub kind: VolumeKind,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub source: Option<Text>,
    pub target: Text,
    #[serde(skip_serializing_if = "Not::not")]
    pub read_only: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bind: Option<Bind>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// The `type` of an entry in a service's `volumes`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VolumeKind {
    Bind,
    #[default]
    Volume,
    #[serde(untagged)]
    Other(String),
}

/// The options of a bind mount.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Bind {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub create_host_path: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub propagation: Option<String>,
    #[serde(flatten)]
    pub rest: Rest,
}

/// An entry of a service's `ports`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Published {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The port of the machine: a number, or a range from which Docker chooses.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub published: Option<String>,
    /// The port inside the container.
    pub target: u16,
    pub protocol: Protocol,
    #[serde(flatten)]
    pub rest: Rest,
}

/// An entry of a service's `devices`, in the short or the long syntax.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Device {
    Short(Text),
    Long {
        source: Text,
        #[serde(flatten)]
        rest: Rest,
    },
}

/// A service's use of a secret or a config.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FileReference {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<Value>,
    #[serde(flatten)]
    pub rest: Rest,
}

impl Config {
    /// The volumes of all services, each with the name of its service.
    pub fn mounts(&self) -> impl Iterator<Item = (&String, &Volume)> {
        self.services
            .iter()
            .flat_map(|(name, one)| one.volumes.iter().map(move |entry| (name, entry)))
    }

    /// The files of the secrets and the configs.
    pub fn files(&self) -> impl Iterator<Item = PathBuf> {
        self.secrets
            .values()
            .chain(self.configs.values())
            .filter_map(|one| Some(one.file.as_ref()?.path()))
    }

    /// The networks, by the names that Docker knows.
    pub fn named_networks(&self) -> impl Iterator<Item = (&String, &Resource)> {
        self.networks.iter().map(|(key, network)| (network.name.as_ref().unwrap_or(key), network))
    }

    /// The name of a service's image. Compose names an image that it builds after the project and the service.
    pub fn image(&self, service: &str) -> String {
        let named = self.services.get(service).and_then(|one| one.image.clone());
        named.unwrap_or_else(|| format!("{}-{service}", self.name))
    }

    /// Turns the output of `docker compose config` into a file that all versions of Compose read in the same way.
    /// Compose cannot read all that it prints (`MarshalJSON` in compose-go's `types`), and its versions disagree on
    /// some of it.
    pub fn make_portable(&mut self) {
        let names: Vec<_> = self.services.keys().cloned().collect();
        for service in self.services.values_mut() {
            // An optional dependency may be in a profile that is not active.
            service.depends_on.retain(|name, _| names.contains(name));
            // A limit needs both of its values. One that was not printed is 0.
            for limit in service.ulimits.values_mut().filter_map(Value::as_object_mut) {
                for kind in ["soft", "hard"] {
                    limit.entry(kind).or_insert(0.into());
                }
            }
            // The keys of each device in `blkio_config` have to be in lower case.
            let lists = service.blkio_config.iter_mut().flat_map(Map::values_mut);
            for device in
                lists.filter_map(Value::as_array_mut).flatten().filter_map(Value::as_object_mut)
            {
                *device = std::mem::take(device)
                    .into_iter()
                    .map(|(key, value)| (key.to_lowercase(), value))
                    .collect();
            }
            // Compose 2.40 prints an octal text, which 2.26 reads as decimal.
            for mode in service
                .secrets
                .iter_mut()
                .chain(&mut service.configs)
                .filter_map(|it| it.mode.as_mut())
            {
                if let Some(number) =
                    mode.as_str().and_then(|text| u32::from_str_radix(text, 8).ok())
                {
                    *mode = number.into();
                }
            }
            // Compose has merged `env_file` and `label_file` into the service already. The other keys, and `build`,
            // matter only to commands that a guard does not run.
            for key in ["develop", "env_file", "label_file", "pull_policy"] {
                service.rest.remove(key);
            }
            service.build = None;
            // Compose has printed only the services whose profiles are active.
            service.profiles.clear();
        }
    }
}

impl Resource {
    /// The directory behind a named volume whose driver options make it a bind mount. Returns `None` for any other
    /// volume.
    pub fn bound_directory(&self) -> Option<PathBuf> {
        let flags = self.driver_opts.get("o")?.plain();
        let device = self.driver_opts.get("device")?;
        flags.split(',').any(|flag| flag == "bind").then(|| device.path())
    }
}

impl Service {
    /// How many containers it has.
    pub fn replicas(&self) -> u64 {
        self.deploy.as_ref().and_then(|deploy| deploy.replicas).or(self.scale).unwrap_or(1)
    }

    /// Whether Docker restarts its containers even after they have exited with 0.
    pub fn restarts_always(&self) -> bool {
        matches!(self.restart.as_deref(), Some("always" | "unless-stopped"))
    }

    /// Whether Compose adds Docker's socket and `DOCKER_CONFIG` by itself (its `pkg/compose/apiSocket.go`).
    pub fn uses_api_socket(&self) -> bool {
        self.rest.get("use_api_socket").is_some_and(|value| *value != false)
    }

    /// Whether its containers can control the Docker engine.
    pub fn has_docker_socket(&self) -> bool {
        let mut sources = self.volumes.iter().filter_map(Volume::bind_source);
        self.uses_api_socket() || sources.any(|source| source.ends_with("docker.sock"))
    }

    /// Whether it asks for a GPU, by `gpus`, by a reservation, or by a device with a CDI name.
    pub fn needs_gpu(&self) -> bool {
        let resources = self.deploy.as_ref().and_then(|deploy| deploy.resources.as_ref());
        let has_cdi_name = |device: &Device| device.source().is_relative();
        self.gpus.is_some()
            || resources.is_some_and(|it| it.pointer("/reservations/devices/0").is_some())
            || self.devices.iter().any(has_cdi_name)
    }

    /// Whether the random host name of its present container should be given to all later ones. That is not done for a
    /// program that controls Docker, because such a program finds its own container by the host name.
    pub fn should_pin_hostname(&self) -> bool {
        self.has_random_hostname() && self.replicas() == 1 && !self.has_docker_socket()
    }

    /// Whether Docker would give it a new host name with each new container.
    fn has_random_hostname(&self) -> bool {
        // A mode with a colon, `service:NAME` or `container:NAME`, shares the network of another container.
        let has_own_network =
            self.network_mode.as_deref().is_none_or(|mode| mode != "host" && !mode.contains(':'));
        self.hostname.is_none() && self.uts.is_none() && has_own_network
    }
}

impl Volume {
    /// The path on the machine, if this is a bind mount.
    pub fn bind_source(&self) -> Option<PathBuf> {
        match (&self.kind, &self.source) {
            (VolumeKind::Bind, Some(source)) => Some(normalize(&source.path())),
            _ => None,
        }
    }

    /// A bind mount that makes the container's start fail if its source is missing.
    pub fn strict_bind(source: &Path, target: Text) -> Self {
        let bind = Some(Bind { create_host_path: Some(false), ..Bind::default() });
        Self {
            kind: VolumeKind::Bind,
            source: Some(Text::from_path(source)),
            target,
            bind,
            ..Self::default()
        }
    }
}

impl Published {
    /// The port of the machine. Returns `None` if Docker chooses that.
    pub fn port(&self) -> Option<Port> {
        let number = self.published.as_ref()?.parse().ok().filter(|number| *number != 0)?;
        Some(Port {
            number,
            protocol: self.protocol,
            ip: self.host_ip.filter(|ip| !ip.is_unspecified()),
        })
    }
}

impl Device {
    /// A path of the machine, or the name of a device of the Container Device Interface (CDI).
    pub fn source(&self) -> PathBuf {
        match self {
            Self::Short(text) => text.plain().split(':').next().unwrap_or_default().into(),
            Self::Long { source, .. } => source.path(),
        }
    }
}
