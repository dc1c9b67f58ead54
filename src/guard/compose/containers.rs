//! The containers of a project, as the engine lists them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde::Deserialize;
use serde_json::{Value, json};

use super::docker::Docker;
use super::model::items;
use crate::error::GuardError;
use litefs_py_mesh::http::percent_encode;

/// The guard's override gives each container this label.
pub const GUARDED_LABEL: &str = "litefs-py.application";

const SSH_PORT: u16 = 22;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Container {
    id: String,
    state: String,
    /// As `docker ps` shows it, such as `Exited (0) 2 seconds ago` or `Up 3 minutes (healthy)`.
    pub status: String,
    labels: BTreeMap<String, String>,
    #[serde(default)]
    ports: Value,
    #[serde(default)]
    mounts: Value,
    #[serde(default)]
    network_settings: Value,
}

/// The containers with this value in a label of Compose. That includes the stopped ones.
pub async fn list(docker: &Docker, label: &str, value: &str) -> Result<Vec<Container>, GuardError> {
    let filters = json!({"label": [format!("com.docker.compose.{label}={value}")]});
    let path = format!("/containers/json?all=1&filters={}", percent_encode(&filters.to_string()));
    Ok(docker.get(&path).await?.unwrap_or_default())
}

impl Container {
    pub fn label(&self, name: &str) -> &str {
        self.labels.get(&format!("com.docker.compose.{name}")).map_or("", String::as_str)
    }

    pub fn service(&self) -> &str {
        self.label("service")
    }

    /// Whether it is a container of this service, and not one of `docker compose run`.
    pub fn serves(&self, service: &str) -> bool {
        self.service() == service && self.label("oneoff") != "True"
    }

    pub fn project_directory(&self) -> &Path {
        self.label("project.working_dir").as_ref()
    }

    pub fn is_guarded(&self) -> bool {
        self.labels.contains_key(GUARDED_LABEL)
    }

    pub fn is_running(&self) -> bool {
        matches!(self.state.as_str(), "running" | "paused")
    }

    pub fn has_succeeded(&self) -> bool {
        self.status.starts_with("Exited (0)")
    }

    /// The name of the volume that it has at this path, or the source of the bind.
    pub fn source_at(&self, target: &Path) -> Option<&str> {
        let is_it = |one: &&Value| one["Destination"].as_str().map(Path::new) == Some(target);
        let mount = items(&self.mounts).find(is_it)?;
        mount[if mount["Type"] == "bind" { "Source" } else { "Name" }].as_str()
    }

    /// Its published TCP ports, at its own addresses. A connection to the machine's port would prove nothing, because
    /// Docker's proxy accepts it. SSH comes last, because it logs each connection.
    pub fn published(&self) -> Vec<SocketAddr> {
        let networks = self.network_settings["Networks"].as_object().into_iter().flatten();
        let ips: Vec<IpAddr> =
            networks.filter_map(|(_, one)| one["IPAddress"].as_str()?.parse().ok()).collect();
        let ports =
            items(&self.ports).filter(|it| it["Type"] == "tcp" && it["PublicPort"].is_u64());
        let ports = ports.filter_map(|one| u16::try_from(one["PrivatePort"].as_u64()?).ok());
        let mut all: Vec<_> =
            ports.flat_map(|port| ips.iter().map(move |ip| SocketAddr::new(*ip, port))).collect();
        all.sort_by_key(|address| (address.port() == SSH_PORT, *address));
        all.dedup();
        all
    }

    /// Stops it, and keeps Docker from starting it again.
    pub async fn retire(&self, docker: &Docker) -> Result<(), GuardError> {
        let never = json!({"RestartPolicy": {"Name": "no"}});
        docker.post(&format!("/containers/{}/update", self.id), &never).await?;
        docker.post(&format!("/containers/{}/stop?t=3", self.id), &Value::Null).await
    }
}
