//! What an application needs of a machine, such as a device, a user or a free port, and how to check that.
//!
//! The needs come from a project's Compose files, and from what `litefs-py app add` has observed of the running
//! application. The *guard* that supervises the application on each machine calls [`check`] every few seconds, so the
//! checks are cheap. A *standby* is a machine that the leader may move the application to.
//!
//! # Rules
//!
//! - **A standby lacks nothing.** A machine is a standby only while it has all that the application needs. Without
//!   this, the active machine fails, and only then does it turn out that no standby has the USB stick, the secret or
//!   the external network.

use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::blocking;
use super::compose::Docker;
use super::error::GuardError;
use super::observation::{Port, ports_of_machine};
use super::tool::is_installed;
use litefs_py_base::accounts::Accounts;
use litefs_py_mesh::http::percent_encode_path;

/// Docker can offer NVIDIA cards if this program is installed (`daemon/nvidia_linux.go` in moby), or if one of these
/// directories describes a device for the Container Device Interface.
const GPU_HOOK: &str = "nvidia-container-runtime-hook";
const CDI_DIRECTORIES: [&str; 2] = ["/etc/cdi", "/var/run/cdi"];

/// One thing that a machine has to have before the application can start on it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Need {
    /// A file, a directory or a device that exists.
    Path(PathBuf),
    /// A directory that is not empty. An empty one is probably the mount point of a share that is not mounted.
    Content(PathBuf),
    /// A user account with this name.
    User(String),
    /// An IP address that the machine has itself.
    Address(IpAddr),
    /// A network interface with this name.
    Interface(String),
    /// A GPU that Docker can give to containers.
    Gpu,
    /// A port on which nothing else listens.
    FreePort(Port),
    /// A container name that no container of another Compose project has.
    FreeName { container: String, project: String },
    /// A container runtime that Docker knows.
    Runtime(String),
    /// An external Docker volume.
    Volume(String),
    /// An external Docker network. `creation` is the body of the request with which a machine that lacks it creates it.
    Network { name: String, creation: Option<Value> },
}

impl std::fmt::Display for Need {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Path(path) => write!(f, "{}", path.display()),
            Self::Content(path) => write!(f, "the files in {}", path.display()),
            Self::User(name) => write!(f, "the user {name}"),
            Self::Address(ip) => write!(f, "the address {ip}"),
            Self::Interface(name) => write!(f, "the interface {name}"),
            Self::Gpu => write!(f, "a GPU that Docker can use"),
            Self::FreePort(port) => write!(f, "the free port {port}"),
            Self::FreeName { container, .. } => write!(f, "the free container name {container}"),
            Self::Runtime(name) => write!(f, "the container runtime {name}"),
            Self::Volume(name) => write!(f, "the volume {name}"),
            Self::Network { name, .. } => write!(f, "the network {name}"),
        }
    }
}

fn has_entries(directory: &Path) -> bool {
    fs::read_dir(directory).is_ok_and(|mut entries| entries.next().is_some())
}

impl Need {
    /// Whether the running application occupies this itself. Such a need can be checked only while the application does
    /// not run here.
    pub fn is_used_by_instance(&self) -> bool {
        matches!(self, Self::FreePort(_))
    }

    /// Whether a newly installed machine with Docker meets this need, or can do so without the user's help.
    pub fn is_met_by_new_machine(&self) -> bool {
        matches!(
            self,
            Self::FreePort(_) | Self::FreeName { .. } | Self::Network { creation: Some(_), .. }
        )
    }

    /// Whether this machine meets the need. Returns `None` if only Docker knows. This call blocks.
    fn is_met_by_machine(&self) -> Option<bool> {
        Some(match self {
            Self::Path(path) => path.exists(),
            Self::Content(path) => has_entries(path),
            Self::User(name) => Accounts::users().named(name).is_some(),
            // Only an address of this machine can be bound.
            Self::Address(ip) => UdpSocket::bind((*ip, 0)).is_ok(),
            Self::Interface(name) => Path::new("/sys/class/net").join(name).exists(),
            Self::Gpu => {
                is_installed(GPU_HOOK.as_ref())
                    || CDI_DIRECTORIES.iter().any(|directory| has_entries(directory.as_ref()))
            }
            Self::FreePort(port) => !ports_of_machine().iter().any(|used| used.overlaps(port)),
            Self::FreeName { .. } | Self::Runtime(_) | Self::Volume(_) | Self::Network { .. } => {
                return None;
            }
        })
    }

    /// Whether Docker meets the need. A missing network is created first, if the need says how.
    async fn meet_with_docker(&self, docker: &Docker) -> Result<bool, GuardError> {
        // It returns Docker's description of an object, or `None` if there is no such object.
        let inspect = async |kind: &str, name: &str, suffix: &str| {
            docker.get::<Value>(&format!("/{kind}/{}{suffix}", percent_encode_path(name))).await
        };
        Ok(match self {
            Self::FreeName { container, project } => {
                let found = inspect("containers", container, "/json").await?;
                // Docker also finds a container whose id begins with the name, which does not count.
                let holder = found.filter(|found| found["Name"] == format!("/{container}"));
                holder.is_none_or(|holder| {
                    holder["Config"]["Labels"]["com.docker.compose.project"] == *project
                })
            }
            Self::Runtime(name) => docker.info().await?.runtimes.contains_key(name),
            Self::Volume(name) => inspect("volumes", name, "").await?.is_some(),
            Self::Network { name, creation } => {
                let exists =
                    async || Ok::<_, GuardError>(inspect("networks", name, "").await?.is_some());
                if let Some(body) = creation.as_ref()
                    && !exists().await?
                {
                    let created = docker.post("/networks/create", body).await;
                    // A failure does not count if the guard of another application has just created the network.
                    if let Err(error) = created
                        && !exists().await?
                    {
                        return Err(GuardError::Obstacle(format!(
                            "it cannot create {self}: {error}"
                        )));
                    }
                }
                exists().await?
            }
            // The other needs are not Docker's.
            _ => true,
        })
    }

    /// The error that tells the user that this need is not met.
    fn obstacle(&self) -> GuardError {
        GuardError::Obstacle(match self {
            Self::Path(_) => format!("it lacks {self}; create or mount it"),
            Self::Content(path) => {
                format!("it lacks {}, or that is empty; mount or fill it", path.display())
            }
            Self::FreePort(port) => format!("another program has its port {port}"),
            Self::FreeName { container, .. } => {
                format!("another container there has the name {container}")
            }
            _ => format!("it lacks {self}"),
        })
    }
}

/// Adds the needs that `litefs-py app add` has `observed` to those from the Compose files. Each replaces a need for the
/// same thing, because the observation knows more about a network or a directory than the files, which only name it.
pub fn merge(needs: &mut Vec<Need>, observed: &[Need]) {
    let is_replaced = |need: &Need, observed_need: &Need| match (need, observed_need) {
        (Need::Network { name, .. }, Need::Network { name: observed_name, .. }) => {
            name == observed_name
        }
        (Need::Path(path), Need::Content(observed_path)) => path == observed_path,
        _ => need == observed_need,
    };
    needs.retain(|need| !observed.iter().any(|observed_need| is_replaced(need, observed_need)));
    needs.extend(observed.iter().cloned());
}

/// Fails with the first need that this machine does not meet. It creates the missing networks that it can.
pub async fn ensure_met(needs: Vec<Need>, docker: Option<&Docker>) -> Result<(), GuardError> {
    let check_machine =
        move || Ok(needs.into_iter().map(|need| (need.is_met_by_machine(), need)).collect());
    let results: Vec<_> = blocking::check("check this machine", check_machine).await?;
    for (is_met_by_machine, need) in results {
        let is_met = match (is_met_by_machine, docker) {
            (Some(is_met), _) => is_met,
            (None, Some(docker)) => need.meet_with_docker(docker).await?,
            (None, None) => false,
        };
        if !is_met {
            return Err(need.obstacle());
        }
    }
    Ok(())
}
