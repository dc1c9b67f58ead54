//! Containers, as the engine describes them (`GET /containers/{id}/json` of its API).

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

/// The guard's override gives each container this label.
pub const GUARDED_LABEL: &str = "litefs-py.application";

const SSH_PORT: u16 = 22;

/// The engine writes a time in the format of RFC 3339, and one of the year 1 for what has never happened.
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

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Container {
    pub id: String,
    name: String,
    /// The id of its image.
    pub image: String,
    pub created: Time,
    pub state: State,
    pub restart_count: u32,
    pub config: Settings,
    pub host_config: HostConfig,
    pub mounts: Vec<Mount>,
    pub network_settings: NetworkSettings,
    graph_driver: Value,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct State {
    pub status: String,
    pub pid: u32,
    pub exit_code: i32,
    /// The times of its last start and its last end.
    pub started_at: Time,
    pub finished_at: Time,
    health: Option<Health>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Health {
    status: String,
}

/// What a container was created with. An image has the defaults for the same.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Settings {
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
    /// In nanoseconds. It is 0 for Docker's default.
    interval: u64,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct HostConfig {
    /// By the container's ports, such as `80/tcp`.
    pub port_bindings: Option<BTreeMap<String, Option<Vec<Binding>>>>,
    restart_policy: RestartPolicy,
}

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

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Mount {
    /// Only a volume has one.
    pub name: Option<String>,
    pub source: PathBuf,
    pub destination: PathBuf,
    #[serde(rename = "RW")]
    pub is_writable: bool,
    pub propagation: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct NetworkSettings {
    pub networks: Option<BTreeMap<String, Attachment>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct Attachment {
    #[serde(rename = "IPAddress")]
    ip_address: String,
    /// It is empty until the container has started.
    #[serde(rename = "NetworkID")]
    network_id: String,
}

async fn find(docker: &Docker, filters: &Value) -> Result<Vec<Container>, GuardError> {
    let path = format!("/containers/json?all=1&filters={}", percent_encode(&filters.to_string()));
    let mut found = Vec::new();
    for Listed { id } in docker.get::<Vec<Listed>>(&path).await?.unwrap_or_default() {
        found.extend(docker.get::<Container>(&format!("/containers/{id}/json")).await?);
    }
    Ok(found)
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
}

/// The containers with this value in a label of Compose. That includes the stopped ones.
pub async fn list(docker: &Docker, label: &str, value: &str) -> Result<Vec<Container>, GuardError> {
    find(docker, &json!({"label": [format!("com.docker.compose.{label}={value}")]})).await
}

pub async fn running(docker: &Docker) -> Result<Vec<Container>, GuardError> {
    find(docker, &json!({"status": ["running", "paused"]})).await
}

impl Settings {
    pub fn variables(&self) -> BTreeMap<&str, &str> {
        self.env.iter().flatten().filter_map(|pair| pair.split_once('=')).collect()
    }
}

impl Container {
    pub fn name(&self) -> &str {
        self.name.trim_start_matches('/')
    }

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

    pub fn serves(&self, service: &str) -> bool {
        self.service() == service && !self.is_one_off()
    }

    pub fn project_directory(&self) -> &Path {
        self.label("project.working_dir").as_ref()
    }

    pub fn is_guarded(&self) -> bool {
        self.config.labels.as_ref().is_some_and(|all| all.contains_key(GUARDED_LABEL))
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state.status.as_str(), "running" | "paused")
    }

    /// Whether its last start was at this Unix time or later.
    pub fn has_started_since(&self, since_ms: u64) -> bool {
        self.state.started_at.0 >= SystemTime::UNIX_EPOCH + Duration::from_millis(since_ms)
    }

    pub fn has_succeeded(&self) -> bool {
        self.state.status == "exited" && self.state.exit_code == 0
    }

    /// Whether Docker restarts it even after it has succeeded.
    pub fn is_lasting(&self) -> bool {
        matches!(self.host_config.restart_policy.name.as_str(), "always" | "unless-stopped")
    }

    pub fn is_unhealthy(&self) -> bool {
        self.state.health.as_ref().is_some_and(|health| health.status == "unhealthy")
    }

    /// If its own health check has no verdict yet, the pause between two checks.
    pub fn pending_check(&self) -> Option<Duration> {
        self.state.health.as_ref().filter(|health| health.status == "starting")?;
        Some(Duration::from_nanos(
            self.config.healthcheck.as_ref().map_or(0, |check| check.interval),
        ))
    }

    /// The directory of its own layer. Only the classic store names it.
    pub(super) fn upper_directory(&self) -> Option<PathBuf> {
        self.graph_driver["Data"]["UpperDir"].as_str().map(PathBuf::from)
    }

    pub fn mount_at(&self, target: &Path) -> Option<&Mount> {
        self.mounts.iter().find(|mount| mount.destination == target)
    }

    pub fn networks(&self) -> impl Iterator<Item = &String> {
        self.network_settings.networks.iter().flat_map(BTreeMap::keys)
    }

    /// The numbers of its published ports, and those in its variables and its command.
    pub fn named_numbers(&self) -> impl Iterator<Item = u16> {
        let Settings { env, cmd, entrypoint, .. } = &self.config;
        let published = self.host_config.port_bindings.iter().flat_map(BTreeMap::keys);
        let words = [env, cmd, entrypoint].into_iter().flatten().flatten();
        published.chain(words).flat_map(|text| numbers_in(text))
    }

    /// Whether one of its networks has been removed. Docker then refuses to start it, even if a new one has the name.
    pub async fn is_stranded(&self, docker: &Docker) -> Result<bool, GuardError> {
        let attachments = self.network_settings.networks.iter().flat_map(BTreeMap::values);
        for Attachment { network_id, .. } in attachments.filter(|it| !it.network_id.is_empty()) {
            if docker.get::<Value>(&format!("/networks/{network_id}")).await?.is_none() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Its published TCP ports, at its own addresses. A connection to the machine's port would prove nothing, because
    /// Docker's proxy accepts it. SSH comes last, because it logs each connection.
    pub fn published(&self) -> Vec<SocketAddr> {
        let attachments = self.network_settings.networks.iter().flat_map(BTreeMap::values);
        let ips: Vec<IpAddr> = attachments.filter_map(|one| one.ip_address.parse().ok()).collect();
        let ports = self.host_config.port_bindings.iter().flat_map(BTreeMap::keys);
        let ports = ports.filter_map(|port| port.strip_suffix("/tcp")?.parse().ok());
        let mut all: Vec<_> =
            ports.flat_map(|port| ips.iter().map(move |ip| SocketAddr::new(*ip, port))).collect();
        all.sort_by_key(|address| (address.port() == SSH_PORT, *address));
        all
    }

    /// Stops it, and keeps Docker from starting it again.
    pub async fn retire(&self, docker: &Docker) -> Result<(), GuardError> {
        let never = json!({"RestartPolicy": {"Name": "no"}});
        docker.post(&format!("/containers/{}/update", self.id), &never).await?;
        docker.post(&format!("/containers/{}/stop?t=3", self.id), &Value::Null).await
    }
}
