//! Containers, as the Docker engine describes them (`GET /containers/{id}/json` of its API).
//!
//! The types have only the fields that litefs-py needs to check a Compose project's health, and to compare its
//! containers with its files. A container is *guarded* if it was created with the override file of the *guard*, the
//! process that lets the project run on only one machine at a time.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::Deserialize;
use serde_json::{Value, json};

use super::docker::Docker;
use crate::error::GuardError;
use crate::observation::numbers_in;
use litefs_py_mesh::http::percent_encode;

/// The guard's override gives each container this label, with the name of the application.
pub const GUARDED_LABEL: &str = "litefs-py.application";

const SSH_PORT: u16 = 22;

/// A time of the engine. It writes that in the format of RFC 3339, with the year 1 for what has never happened. Such a
/// time becomes the Unix epoch here.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(from = "String")]
pub struct Time(pub SystemTime);

impl Default for Time {
    fn default() -> Self {
        Self(SystemTime::UNIX_EPOCH)
    }
}

impl From<String> for Time {
    fn from(text: String) -> Self {
        let since_epoch = text.parse().ok().map(jiff::Timestamp::as_duration);
        let since_epoch = since_epoch.and_then(|it| Duration::try_from(it).ok());
        Self(SystemTime::UNIX_EPOCH + since_epoch.unwrap_or_default())
    }
}

/// One container, running or not.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Container {
    pub id: String,
    name: String,
    /// The id of its image.
    pub image: String,
    pub created: Time,
    pub state: State,
    /// How often Docker has restarted it by its restart policy.
    pub restart_count: u32,
    pub config: ContainerConfig,
    pub host_config: HostConfig,
    pub mounts: Vec<Mount>,
    pub network_settings: NetworkSettings,
    /// The storage driver's details about its layers.
    graph_driver: Value,
}

/// Whether a container runs, and how its last run has ended.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct State {
    /// A word such as `running`, `paused` or `exited`.
    pub status: String,
    pub pid: u32,
    pub exit_code: i32,
    /// The times of its last start and its last end.
    pub started_at: Time,
    pub finished_at: Time,
    health: Option<Health>,
}

/// The result of a container's own health check: `starting`, `healthy` or `unhealthy`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
}

/// What a container was created with. An image has the defaults for the same fields.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct ContainerConfig {
    pub hostname: String,
    pub user: String,
    pub env: Option<Vec<String>>,
    pub cmd: Option<Vec<String>>,
    pub entrypoint: Option<Vec<String>>,
    pub labels: Option<BTreeMap<String, String>>,
    pub volumes: Option<BTreeMap<String, Value>>,
    healthcheck: Option<Healthcheck>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Healthcheck {
    /// The pause between two checks, in nanoseconds. It is 0 for Docker's default.
    interval: u64,
}

/// The settings of a container that depend on its machine.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostConfig {
    /// The published ports of the machine, by the container's ports, such as `80/tcp`.
    pub port_bindings: Option<BTreeMap<String, Option<Vec<Binding>>>>,
    restart_policy: RestartPolicy,
}

/// A port of the machine that leads to a port of a container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Binding {
    pub host_port: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct RestartPolicy {
    name: String,
}

/// A volume or a bind mount of a container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Mount {
    /// The name of the volume. A bind mount has none.
    pub name: Option<String>,
    pub source: PathBuf,
    pub destination: PathBuf,
    #[serde(rename = "RW")]
    pub is_writable: bool,
    pub propagation: String,
}

/// The networks of a container, by their names.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkSettings {
    pub networks: Option<BTreeMap<String, Attachment>>,
}

/// A container's connection to one network.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Attachment {
    #[serde(rename = "IPAddress")]
    ip_address: String,
    /// It is empty until the container has started.
    #[serde(rename = "NetworkID")]
    network_id: String,
}

/// Inspects all containers that match these filters of the API. It skips one that is removed meanwhile.
async fn find(docker: &Docker, filters: &Value) -> Result<Vec<Container>, GuardError> {
    let path = format!("/containers/json?all=1&filters={}", percent_encode(&filters.to_string()));
    let mut found = Vec::new();
    for Listed { id } in docker.get::<Vec<Listed>>(&path).await?.unwrap_or_default() {
        found.extend(docker.get::<Container>(&format!("/containers/{id}/json")).await?);
    }
    Ok(found)
}

/// An entry in the engine's list of containers.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
}

/// The containers whose label `com.docker.compose.LABEL` has this value, including the stopped ones.
pub async fn list(docker: &Docker, label: &str, value: &str) -> Result<Vec<Container>, GuardError> {
    find(docker, &json!({"label": [format!("com.docker.compose.{label}={value}")]})).await
}

/// All containers of the machine that are running or paused.
pub async fn running(docker: &Docker) -> Result<Vec<Container>, GuardError> {
    find(docker, &json!({"status": ["running", "paused"]})).await
}

impl ContainerConfig {
    /// The environment variables, by their names.
    pub fn variables(&self) -> BTreeMap<&str, &str> {
        self.env.iter().flatten().filter_map(|pair| pair.split_once('=')).collect()
    }
}

impl Container {
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

    /// The value of the label `com.docker.compose.NAME`. It is empty if the container has none.
    pub fn label(&self, name: &str) -> &str {
        let labels = self.config.labels.as_ref();
        labels
            .and_then(|all| all.get(&format!("com.docker.compose.{name}")))
            .map_or("", String::as_str)
    }

    /// The paths in a label of Compose that has a list of them.
    pub fn listed_paths(&self, label: &str) -> impl Iterator<Item = &Path> {
        self.label(label).split(',').filter(|path| !path.is_empty()).map(Path::new)
    }

    pub fn service(&self) -> &str {
        self.label("service")
    }

    /// Whether `docker compose run` has made it.
    pub fn is_one_off(&self) -> bool {
        self.label("oneoff") == "True"
    }

    /// Whether it is a regular container of this service.
    pub fn serves(&self, service: &str) -> bool {
        self.service() == service && !self.is_one_off()
    }

    pub fn project_directory(&self) -> &Path {
        self.label("project.working_dir").as_ref()
    }

    /// Whether it was created with the guard's override file.
    pub fn has_override(&self) -> bool {
        self.config.labels.as_ref().is_some_and(|all| all.contains_key(GUARDED_LABEL))
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state.status.as_str(), "running" | "paused")
    }

    /// Whether its last start was at this Unix time or later.
    pub fn has_started_since(&self, since_ms: u64) -> bool {
        self.state.started_at.0 >= SystemTime::UNIX_EPOCH + Duration::from_millis(since_ms)
    }

    /// Whether it has exited with 0.
    pub fn has_succeeded(&self) -> bool {
        self.state.status == "exited" && self.state.exit_code == 0
    }

    /// Whether Docker restarts it even after it has exited with 0.
    pub fn restarts_always(&self) -> bool {
        matches!(self.host_config.restart_policy.name.as_str(), "always" | "unless-stopped")
    }

    pub fn is_unhealthy(&self) -> bool {
        self.state.health.as_ref().is_some_and(|health| health.status == "unhealthy")
    }

    /// If its own health check has no result yet, the pause between two checks. Otherwise it returns `None`.
    pub fn interval_of_pending_check(&self) -> Option<Duration> {
        if self.state.health.as_ref()?.status != "starting" {
            return None;
        }
        Some(Duration::from_nanos(
            self.config.healthcheck.as_ref().map_or(0, |check| check.interval),
        ))
    }

    /// The directory of its writable layer. Only Docker's classic image store names that, and containerd's does not.
    pub(super) fn upper_directory(&self) -> Option<PathBuf> {
        self.graph_driver["Data"]["UpperDir"].as_str().map(PathBuf::from)
    }

    pub fn mount_at(&self, target: &Path) -> Option<&Mount> {
        self.mounts.iter().find(|mount| mount.destination == target)
    }

    pub fn networks(&self) -> impl Iterator<Item = &String> {
        self.network_settings.networks.iter().flat_map(BTreeMap::keys)
    }

    /// The numbers that could be its ports: those that it publishes, and those in its variables and its command.
    pub fn port_numbers_in_settings(&self) -> impl Iterator<Item = u16> {
        let ContainerConfig { env, cmd, entrypoint, .. } = &self.config;
        // The keys of the bindings are the container's ports, such as `80/tcp`.
        let published = self.host_config.port_bindings.iter().flat_map(BTreeMap::keys);
        let words = [env, cmd, entrypoint].into_iter().flatten().flatten();
        published.chain(words).flat_map(|text| numbers_in(text))
    }

    /// Whether one of its networks has been removed. Docker then refuses to start it, even if a new one has the name.
    pub async fn has_removed_network(&self, docker: &Docker) -> Result<bool, GuardError> {
        let attachments = self.network_settings.networks.iter().flat_map(BTreeMap::values);
        for Attachment { network_id, .. } in attachments.filter(|it| !it.network_id.is_empty()) {
            if docker.get::<Value>(&format!("/networks/{network_id}")).await?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Its published TCP ports, at the container's own addresses, for a health check. A connection to the machine's
    /// port would prove nothing, because Docker's proxy accepts it. SSH comes last, because it logs each connection.
    pub fn addresses_of_published_ports(&self) -> Vec<SocketAddr> {
        let attachments = self.network_settings.networks.iter().flat_map(BTreeMap::values);
        let ips: Vec<IpAddr> = attachments.filter_map(|one| one.ip_address.parse().ok()).collect();
        let ports = self.host_config.port_bindings.iter().flat_map(BTreeMap::keys);
        let ports = ports.filter_map(|port| port.strip_suffix("/tcp")?.parse().ok());
        let mut all: Vec<_> =
            ports.flat_map(|port| ips.iter().map(move |ip| SocketAddr::new(*ip, port))).collect();
        all.sort_by_key(|address| (address.port() == SSH_PORT, *address));
        all
    }

    /// Stops the container, and removes its restart policy, so that Docker does not start it again.
    pub async fn retire(&self, docker: &Docker) -> Result<(), GuardError> {
        let never = json!({"RestartPolicy": {"Name": "no"}});
        docker.post(&format!("/containers/{}/update", self.id), &never).await?;
        docker.post(&format!("/containers/{}/stop?t=3", self.id), &Value::Null).await
    }
}
