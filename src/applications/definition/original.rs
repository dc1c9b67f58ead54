//! Handles the *original* of an application, which is how it ran on this machine before `app add` put it under the
//! cluster's control.
//!
//! The addition replaces the original by a *successor*: the same units or Compose project, but supervised by the
//! cluster, and with its data on the replicated mount. [`Original`] has a variant for each kind of application: a plain
//! command, systemd units, or a Compose project.
//!
//! 1. [`Original::record`] notes how the application runs, while the addition is planned.
//! 2. [`Original::stop`] stops it. The successor gets new containers, which lack the files that the old ones wrote
//!    outside their volumes, into their writable layers. So this makes a *copy* of each such container, a
//!    [`KeptContainer`], from which the files can be put back.
//! 3. [`Original::first_difference`] compares the running successor with the original. For units, it compares the user
//!    of the main process. For a project, it compares the containers' settings, and then looks for the copied files in
//!    the new containers ([`first_lost_file`]).
//!
//! If the addition fails, the [`RestartPlan`] from [`Original::restart_plan`] starts the original again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use super::Installation;
use super::kept_container::KeptContainer;
use super::undo_plan::RestartPlan;
use litefs_py_base::accounts::Accounts;
use litefs_py_base::durable;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::compose::layer::{Layer, STARTUP_DURATION};
use litefs_py_guard::compose::{Docker, Invocation, ProjectContainers};
use litefs_py_guard::confinement::directory_to_choose;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::observation::Process;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::systemd::Units;
use litefs_py_guard::tool;

/// How often a new container is checked for a file that it has to write as it starts.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state of an application before its addition, by its kind.
pub(super) enum Original {
    /// A command, which the user has to stop. There is nothing to record.
    Command,
    Units {
        units: Units,
        /// The names of the units that were active.
        active: Vec<String>,
        /// The enabled units that start the application at boot. If the cluster installs the application and removes it
        /// again, that leaves them disabled.
        starters: BTreeSet<String>,
        /// The user of the main process, if it was running as an ordinary account.
        uid: Option<u32>,
    },
    Project {
        docker: Docker,
        /// The options with which `docker compose` is called for this project.
        invocation: Invocation,
        /// The project's containers at the time of the plan, including stopped ones.
        containers: ProjectContainers,
        /// A Compose override file, which is needed to create those containers again. It has what the project's own
        /// files lack: the anonymous volumes, the host names, and a container's image if its tag has moved to another
        /// image.
        override_file: Vec<u8>,
        /// Copies of the containers that had files in their writable layers. [`Original::stop`] sets this.
        kept: OnceLock<Vec<KeptContainer>>,
    },
}

impl Original {
    /// Records the present state of the application. `payload` is its command, units or project, and `containers` are the
    /// containers of a project.
    pub async fn record(
        payload: &Payload,
        containers: &ProjectContainers,
    ) -> Result<Self, GuardError> {
        if let Some(units) = payload.units() {
            let active =
                units.all().filter(|unit| unit.is_active()).map(|unit| unit.0.clone()).collect();
            let starters = units.boot_starters().map_err(GuardError::system("ask systemd"))?;
            return Ok(Self::Units {
                units: units.clone(),
                active,
                starters,
                uid: main_uid(units),
            });
        }
        // `model` is a project's Compose configuration, and `layout` says which of its volumes are replicated.
        let Some((project, (model, layout))) = payload.project_with_layout() else {
            return Ok(Self::Command);
        };
        // Find the services whose image name, such as `shop:latest`, no longer stands for their container's image.
        let mut replaced_images = BTreeSet::new();
        for container in &containers.0 {
            let image_of_name =
                Image::find(&project.docker, &model.config.image(container.service())).await?;
            if image_of_name.is_none_or(|image| image.id != container.image) {
                replaced_images.insert(container.service().to_owned());
            }
        }
        let override_file =
            serde_json::to_vec(&containers.override_file(model, layout, &replaced_images))
                .unwrap_or_default();
        Ok(Self::Project {
            docker: project.docker.clone(),
            invocation: model.invocation.clone(),
            containers: containers.clone(),
            override_file,
            kept: OnceLock::new(),
        })
    }

    pub fn was_running(&self) -> bool {
        match self {
            Self::Command => false,
            Self::Units { units, active, .. } => active.contains(&units.main.0),
            Self::Project { containers, .. } => containers.running().next().is_some(),
        }
    }

    /// Stops the units or the project. For a project, it also makes the copies that [`Self::kept`] returns, and lists
    /// them in a file of `installation`, the application's local files on this machine.
    pub fn stop(&self, installation: &Installation) -> io::Result<()> {
        match self {
            Self::Command => Ok(()),
            Self::Units { units, .. } => units.systemctl(&["stop"]),
            Self::Project { invocation, containers, kept, .. } => {
                let copies = stop_and_keep(invocation, containers)?;
                // The list serves to restart the original after a failure. A project that was not running is not
                // restarted.
                if self.was_running() {
                    durable::write(
                        &installation.kept_containers_file(),
                        &serde_json::to_vec(&copies)?,
                    )?;
                }
                kept.get_or_init(|| copies);
                Ok(())
            }
        }
    }

    /// The copies of the containers that had files in their writable layers. There are none until the stop.
    pub fn kept(&self) -> &[KeptContainer] {
        if let Self::Project { kept, .. } = self {
            kept.get().map_or(&[], Vec::as_slice)
        } else {
            &[]
        }
    }

    /// Returns the instructions for starting again what is running now.
    pub fn restart_plan(&self) -> RestartPlan {
        match self {
            Self::Units { active, starters, .. } => RestartPlan::Units {
                active: active.clone(),
                starters: starters.clone(),
                was_running: self.was_running(),
            },
            Self::Project { invocation, containers, override_file, .. } if self.was_running() => {
                RestartPlan::Project {
                    invocation: invocation.clone(),
                    services: containers
                        .running()
                        .map(|container| container.service().to_owned())
                        .collect(),
                    override_file: override_file.clone(),
                }
            }
            Self::Command | Self::Project { .. } => RestartPlan::Nothing,
        }
    }

    /// Describes the first way in which the successor differs from the original, such as its user, a container's
    /// settings or a missing file. `hostnames` are those that the services have to keep. `exempt_paths` are the paths
    /// in the containers that the user has given to `--replicate` or `--local`. It blocks the thread while it waits for
    /// a new container to write its files.
    pub async fn first_difference(
        &self,
        hostnames: &BTreeMap<String, String>,
        exempt_paths: &[PathBuf],
    ) -> Result<Option<String>, GuardError> {
        match self {
            Self::Command => Ok(None),
            Self::Units { units, uid, .. } => Ok(match (*uid, main_uid(units)) {
                (Some(before), Some(now)) if before != now => {
                    Some(format!("it runs as the user {now} instead of {before}"))
                }
                _ => None,
            }),
            Self::Project { docker, containers, .. } => {
                // Any container that was running has the project's name in its labels.
                let Some(container) = containers.running().next() else { return Ok(None) };
                let successors =
                    ProjectContainers::find(docker, container.label("project")).await?;
                if let Some(changed_setting) =
                    containers.first_difference_from_successor(&successors, hostnames)
                {
                    return Ok(Some(changed_setting));
                }
                let was_running = |copy: &&KeptContainer| {
                    containers.running().any(|container| container.name() == copy.original)
                };
                let mut copies = self.kept().iter().filter(was_running);
                Ok(copies.find_map(|copy| first_lost_file(copy, &successors, exempt_paths)))
            }
        }
    }
}

/// Stops a project, and makes a copy of each container that has written files outside its volumes.
fn stop_and_keep(
    invocation: &Invocation,
    containers: &ProjectContainers,
) -> io::Result<Vec<KeptContainer>> {
    // The layers are located while the containers may still run, and read once nothing writes to them.
    let layers: Vec<_> = containers.0.iter().map(Layer::for_container).collect();
    tool::output(invocation.command().arg("stop"))?;
    let mut kept = Vec::new();
    for (container, layer) in containers.0.iter().zip(layers) {
        let files = layer.files()?;
        if !files.is_empty() {
            // Logs, caches and temporary files need not be put back. The list is stored as JSON, so its paths have to
            // be UTF-8.
            let worth_restoring = files
                .into_iter()
                .filter(|file| file.disposable_path().is_none())
                .map(|file| file.path);
            let worth_restoring = worth_restoring.filter(|path| path.to_str().is_some()).collect();
            kept.push(KeptContainer::keep(container, worth_restoring)?);
        }
    }
    Ok(kept)
}

/// Describes the first file of an original container that its successor does not have. A container writes some files
/// anew as it starts, so this waits for up to [`STARTUP_DURATION`] in all. Files below `exempt_paths` are ignored.
fn first_lost_file(
    kept: &KeptContainer,
    successors: &ProjectContainers,
    exempt_paths: &[PathBuf],
) -> Option<String> {
    let successor = successors.running().find(|container| container.name() == kept.original)?;
    let root = PathBuf::from(format!("/proc/{}/root", successor.state.pid));
    let deadline = Instant::now() + STARTUP_DURATION;
    let appears_in_time = |file: &PathBuf| {
        let path = root.join(file.strip_prefix("/").unwrap_or(Path::new("")));
        while path.symlink_metadata().is_err() {
            if Instant::now() > deadline {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    };
    let lost = kept
        .files
        .iter()
        .filter(|file| !exempt_paths.iter().any(|top| file.starts_with(top)))
        .find(|file| !appears_in_time(file))?;
    Some(format!(
        "{} had {} outside its volumes; give --replicate or --local for {}",
        kept.service,
        lost.display(),
        directory_to_choose(lost).display()
    ))
}

/// The uid of the units' main process. Returns `None` if there is no such process, or if that is not the uid of an
/// ordinary account. Root, nobody and systemd's dynamic users do not count as such.
fn main_uid(units: &Units) -> Option<u32> {
    let uid = Process::from_pid(units.main_state().ok()?.pid)?.uid;
    // `translatable` finds only ordinary accounts. A uid without one may be that of a `DynamicUser`, which can differ
    // at the next start.
    Accounts::users().translatable(uid).map(|_| uid)
}
