//! Finds the main process or the container of the application that runs on this machine, for `litefs-py app exec` and
//! for the connections into a clone.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::blocking;
use super::compose::{Container, Project};
use super::error::GuardError;
use super::observation::list;
use super::systemd::Unit;

/// A running application, as its watchdog process knows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RunningInstance {
    /// The main process of a command, and the paths that it can write. There are none if it is not confined.
    Process {
        pid: u32,
        writable: Vec<PathBuf>,
    },
    /// The main unit.
    Service(Unit),
    Project(Box<Project>),
}

/// The running container of a service. A project that runs only one service needs no name.
pub async fn container_of(
    project: &Project,
    service: Option<&str>,
) -> Result<Container, GuardError> {
    let started = project.all_containers().await?;
    let running = || started.running().filter(|one| one.has_override());
    let services: BTreeSet<_> = running().map(Container::service).collect();
    let only = if services.len() == 1 { services.first().copied() } else { None };
    let wanted = service.or(only);
    let found = running().find(|one| Some(one.service()) == wanted).cloned();
    found.ok_or_else(|| {
        GuardError::Usage(format!("give --service with one of those that run: {}", list(&services)))
    })
}

impl RunningInstance {
    /// The id of the main process. `service` chooses among the services of a Compose project.
    pub(crate) async fn main_process(&self, service: Option<&str>) -> Result<u32, GuardError> {
        match self {
            Self::Project(project) => Ok(container_of(project, service).await?.state.pid),
            _ if service.is_some() => {
                Err(GuardError::Usage("--service is only for a Compose project".into()))
            }
            Self::Process { pid, .. } => Ok(*pid),
            Self::Service(unit) => {
                let unit = unit.clone();
                let find = move || {
                    let properties =
                        unit.show("MainPID").map_err(|it| unit.failure(it.to_string()))?;
                    let main = properties.get("MainPID").parse().ok().filter(|pid| *pid != 0);
                    let any = main.or_else(|| unit.processes().first().copied());
                    any.ok_or_else(|| unit.failure("it has no process".into()))
                };
                blocking::check("ask systemd", find).await
            }
        }
    }
}
