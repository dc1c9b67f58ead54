//! A small client for the HTTP API of the Docker engine on this machine, over its Unix socket.
//!
//! The *guard*, which supervises a Compose project, uses it to inspect containers, images, volumes and networks. A
//! request fails after [`ANSWER_TIMEOUT`], so a stuck engine does not hang the guard. Only the wait for events has no
//! limit. A failed request is a [`GuardError::Obstacle`]: the application cannot start here now, but may later. An
//! unsupported engine is a [`GuardError::Input`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::net::UnixStream;

use crate::error::GuardError;
use crate::tool;
use litefs_py_mesh::http;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(8);

type AnyError = Box<dyn std::error::Error + Send + Sync>;

/// The address of a Docker engine. Each request opens a connection of its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Docker {
    socket: PathBuf,
}

/// What the engine says about itself (`GET /info`).
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Info {
    /// The container runtimes that it knows, by their names.
    #[serde(default)]
    pub runtimes: BTreeMap<String, Value>,
    cgroup_driver: String,
    cgroup_version: Option<String>,
    security_options: Option<Vec<String>>,
    docker_root_dir: Option<PathBuf>,
}

impl Info {
    /// Fails if a guard cannot run a project on this engine, or cannot kill its containers.
    fn check(&self) -> Result<(), GuardError> {
        if self.security_options.iter().flatten().any(|one| one.contains("name=rootless")) {
            return Err(unsupported("this one is rootless"));
        }
        if self.docker_root_dir.as_ref().is_some_and(|root| root.starts_with("/var/snap")) {
            return Err(unsupported(
                "this one is a snap, which can read only home directories; install the package docker.io or docker-ce",
            ));
        }
        if self.cgroup_version.as_deref() != Some("2") {
            return Err(unsupported("boot with systemd.unified_cgroup_hierarchy=1"));
        }
        Ok(())
    }
}

/// The error for an engine that a guard cannot use.
fn unsupported(why: &str) -> GuardError {
    GuardError::Input(format!(
        "--compose needs a Docker engine that runs as root on this machine, with cgroup v2; {why}"
    ))
}

impl Docker {
    /// Finds the engine that the command `docker` uses.
    pub async fn find() -> Result<Self, GuardError> {
        let mut command = tool::command("docker");
        command.args(["context", "inspect", "--format={{.Endpoints.docker.Host}}"]);
        let host =
            tool::output_async(command).await.map_err(|why| unsupported(&why.to_string()))?;
        let socket =
            host.strip_prefix("unix://").ok_or_else(|| unsupported("this one is remote"))?;
        Ok(Self { socket: socket.into() })
    }

    /// Whether the engine's cgroup driver is systemd. Fails if a guard cannot use the engine.
    pub async fn has_systemd_driver(&self) -> Result<bool, GuardError> {
        let info = self.info().await?;
        info.check()?;
        Ok(info.cgroup_driver == "systemd")
    }

    pub async fn info(&self) -> Result<Info, GuardError> {
        self.get("/info").await?.ok_or_else(|| unsupported("this is not one"))
    }

    /// Whether the engine has an event that matches these filters, after a Unix time. With `until_ms`, it looks only at
    /// the past events that the engine remembers. Otherwise it waits for one. It returns false if the engine cannot be
    /// reached, or ends.
    pub async fn has_event(&self, filters: &Value, since_ms: u64, until_ms: Option<u64>) -> bool {
        let seconds = |ms: u64| format!("{}.{:03}000000", ms / 1000, ms % 1000);
        let until = until_ms.map_or_default(|ms| format!("&until={}", seconds(ms)));
        let filters = http::percent_encode(&filters.to_string());
        let path = format!("/events?since={}{until}&filters={filters}", seconds(since_ms));
        let Ok(mut response) = self.send(Method::GET, &path, &Value::Null).await else {
            return false;
        };
        response.status().is_success() && matches!(response.frame().await, Some(Ok(_)))
    }

    /// Removes an object. It is no error if that is missing.
    pub async fn delete(&self, path: &str) -> Result<(), GuardError> {
        self.request(Method::DELETE, path, &Value::Null).await.map(drop)
    }

    /// Sends a request, and returns as soon as the head of the response has come. A `body` of null is left out.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Response<Incoming>, AnyError> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let request = Request::builder().method(method).uri(path).header(HOST, "docker");
        let request = request.header(CONTENT_TYPE, "application/json");
        let mut sender = http::handshake(UnixStream::connect(&self.socket).await?).await?;
        Ok(sender.send_request(request.body(Full::new(Bytes::from(body)))?).await?)
    }

    /// Fetches an object and parses its JSON. Returns `None` if the engine has no such object.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, GuardError> {
        let Some(body) = self.request(Method::GET, path, &Value::Null).await? else {
            return Ok(None);
        };
        match serde_json::from_slice(&body) {
            Ok(answer) => Ok(Some(answer)),
            Err(error) => {
                Err(GuardError::Obstacle(format!("cannot read an answer of Docker: {error}")))
            }
        }
    }

    /// Sends a command. It is no error if its object is missing.
    pub async fn post(&self, path: &str, body: &Value) -> Result<(), GuardError> {
        self.request(Method::POST, path, body).await.map(drop)
    }

    /// Makes a request within the timeout, and returns the body of the response, or `None` for the status 404.
    async fn request(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<Option<Bytes>, GuardError> {
        let exchange = async {
            let response = self.send(method, path, body).await?;
            Ok::<_, AnyError>((response.status(), http::read_body(response.into_body()).await?))
        };
        let why = match tokio::time::timeout(ANSWER_TIMEOUT, exchange).await {
            Ok(Ok((StatusCode::NOT_FOUND, _))) => return Ok(None),
            Ok(Ok((status, body))) if status.as_u16() < 400 => return Ok(Some(body)),
            Ok(Ok((_, body))) => {
                let said = serde_json::from_slice::<Value>(&body).unwrap_or_default();
                format!("Docker refuses: {}", said["message"].as_str().unwrap_or("no reason"))
            }
            Ok(Err(error)) => format!("cannot reach Docker at {}: {error}", self.socket.display()),
            Err(_) => format!("Docker does not answer within {ANSWER_TIMEOUT:?}"),
        };
        Err(GuardError::Obstacle(why))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_snap_of_docker_is_refused() {
        let check = |root: &str| {
            let info =
                json!({"CgroupDriver": "systemd", "CgroupVersion": "2", "DockerRootDir": root});
            serde_json::from_value::<Info>(info).unwrap().check().map_err(|why| why.to_string())
        };
        assert_eq!(check("/var/lib/docker"), Ok(()));
        assert!(check("/var/snap/docker/common/var-lib-docker").unwrap_err().contains("a snap"));
    }
}
