//! Handles the *original* of an application, which is how it ran on this machine before `app add` put it under the
//! cluster's control.
//!
//! The addition replaces the original by a *successor*: the same units or Compose project, but supervised by the
//! cluster, and with its data on the replicated mount.
//!
//! 1. [`Original::record`] notes how the application runs, while the addition is planned.
//! 2. An [`UndoPlan`] is written to the local disk. If the command dies later, the machine's `app serve` service finds
//!    it.
//! 3. [`Original::stop`] stops the application, and keeps copies of its containers.
//! 4. [`Original::first_change`] compares the running successor with the original.
//! 5. If the addition fails, [`UndoPlan::restart_original`] starts the original again, and [`UndoPlan::clear_mount`]
//!    takes the copied data off the mount.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::Installation;
use super::installation::KEPT_CONTAINERS_EXTENSION;
use super::kept_container::KeptContainer;
use super::transfer::discard;
use crate::local_copy::keep_failed;
use litefs_py_base::accounts::Accounts;
use litefs_py_base::durable;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::compose::layer::{Layer, START_TIME};
use litefs_py_guard::compose::{Docker, Invocation, ProjectContainers};
use litefs_py_guard::confinement::directory_to_choose;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::incomplete_copy::begun_on;
use litefs_py_guard::observation::Process;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::systemd::{Units, systemctl};
use litefs_py_guard::tool;
use litefs_py_guard::tree::{remove_all, unless_removed};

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
        /// The enabled units that start the application at boot. Undoing an addition disables them at first, so they
        /// have to be enabled again.
        starters: BTreeSet<String>,
        /// The user of the main process, if it was running as a user with a name.
        uid: Option<u32>,
    },
    Project {
        docker: Docker,
        /// The options with which `docker compose` is called for this project.
        invocation: Invocation,
        /// The project's containers at the time of the plan, including stopped ones.
        started: ProjectContainers,
        /// A Compose override with what those containers have beyond the project's files: their anonymous volumes, their
        /// host names, and images that their names no longer stand for. It is needed to create them again.
        override_file: Vec<u8>,
        /// Copies of the containers that had files in their writable layers. [`Original::stop`] sets this.
        kept: OnceLock<Vec<KeptContainer>>,
    },
}

/// The stored instructions for starting an original again. The fields are those of [`Original`], and `services` are the
/// project's services that were running.
#[derive(Serialize, Deserialize)]
pub(super) enum RestartPlan {
    Nothing,
    Units { active: Vec<String>, starters: BTreeSet<String>, was_running: bool },
    Project { invocation: Invocation, services: BTreeSet<String>, override_file: Vec<u8> },
}

/// How far the addition had got with replacing the original, when it was undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successor {
    /// The successor was never installed, so the original's units and containers are only stopped.
    None,
    /// The cluster had installed the application, and has removed it again. That has disabled its units, or replaced its
    /// containers.
    Removed,
}

impl RestartPlan {
    /// Starts the original again. Returns whether the application itself had been running, so false if nothing or only a
    /// socket or timer unit was active.
    pub fn run(&self, application: &str, successor: Successor) -> io::Result<bool> {
        match self {
            Self::Nothing => Ok(false),
            Self::Units { active, starters, was_running } => {
                if successor == Successor::Removed {
                    for starter in starters {
                        systemctl(&["enable", "--", starter])?;
                    }
                }
                // `active` lists the main service before its socket, but the socket has to start first.
                active
                    .iter()
                    .rev()
                    .try_for_each(|unit| systemctl(&["start", "--", unit]).map(drop))?;
                Ok(*was_running)
            }
            Self::Project { invocation, services, .. } if successor == Successor::None => {
                tool::output(invocation.command().arg("start").args(services)).map(|_| true)
            }
            // The original containers are gone. Create them again, restore their files, and only then start them.
            Self::Project { invocation, services, override_file } => {
                // The override is written to the supervisor's runtime directory, which is not in use any more.
                let directory = guard_directory(application);
                std::fs::create_dir_all(&directory)?;
                let file = "original.json";
                durable::write_with_mode(&directory, file, 0o600, override_file)?;
                let mut with_override = invocation.clone();
                with_override.files.push(directory.join(file));
                let up = |options: &[&str]| {
                    tool::output(
                        with_override
                            .command()
                            .args(["up", "--pull=never", "--no-build"])
                            .args(options)
                            .args(services),
                    )
                };
                let outcome = up(&["--no-start", "--force-recreate"])
                    .and_then(|_| put_files_back(&Installation::new(application), services))
                    .and_then(|()| up(&["--detach", "--no-recreate"]));
                std::fs::remove_dir_all(directory)?;
                outcome.map(|_| true)
            }
        }
    }
}

/// Gives the new containers of these services what the original ones had outside their volumes.
fn put_files_back(installation: &Installation, services: &BTreeSet<String>) -> io::Result<()> {
    let Some(bytes) = unless_removed(fs::read(installation.kept_containers_file()))? else {
        return Ok(());
    };
    let kept: Vec<KeptContainer> = serde_json::from_slice(&bytes)?;
    let mut wanted = kept.iter().filter(|container| services.contains(&container.service));
    wanted.try_for_each(|container| container.put_back(&installation.scratch_directory()))
}

/// Stops a project, and makes a copy of each container that has written files outside its volumes.
fn stop_and_keep(
    invocation: &Invocation,
    started: &ProjectContainers,
) -> io::Result<Vec<KeptContainer>> {
    let layers: Vec<_> = started.0.iter().map(Layer::for_container).collect();
    tool::output(invocation.command().arg("stop"))?;
    let mut kept = Vec::new();
    for (container, layer) in started.0.iter().zip(layers) {
        let files = layer.files()?;
        if !files.is_empty() {
            // Logs, caches and temporary files need not be put back. The list is stored as JSON, so its paths have to
            // be UTF-8.
            let worth_restoring =
                files.into_iter().filter(|file| file.matters(&[])).map(|file| file.path);
            let worth_restoring = worth_restoring.filter(|path| path.to_str().is_some()).collect();
            kept.push(KeptContainer::keep(container, worth_restoring)?);
        }
    }
    Ok(kept)
}

/// Describes the first file of an original container that its successor does not have. A container writes some files
/// anew as it starts, so this waits for up to [`START_TIME`] in all. Files below the `decided` paths are ignored.
fn first_lost_file(
    kept: &KeptContainer,
    successors: &ProjectContainers,
    decided: &[PathBuf],
) -> Option<String> {
    let successor = successors.running().find(|container| container.name() == kept.original)?;
    let root = PathBuf::from(format!("/proc/{}/root", successor.state.pid));
    let deadline = Instant::now() + START_TIME;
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
        .filter(|file| !decided.iter().any(|top| file.starts_with(top)))
        .find(|file| !appears_in_time(file))?;
    Some(format!(
        "{} had {} outside its volumes; give --replicate or --local for {}",
        kept.service,
        lost.display(),
        directory_to_choose(lost).display()
    ))
}

/// The uid of the units' main process. Returns `None` if there is no such process, or if no account has that uid.
fn main_uid(units: &Units) -> Option<u32> {
    let uid = Process::from_pid(units.main_state().ok()?.pid)?.uid;
    // A uid without an account may be that of a `DynamicUser`, which can differ at the next start.
    Accounts::users().numbered(uid).map(|_| uid)
}

impl Original {
    /// Records the present state of the application. `payload` is its command, units or project, and `started` are the
    /// containers of a project.
    pub async fn record(
        payload: &Payload,
        started: &ProjectContainers,
    ) -> Result<Self, GuardError> {
        if let Some(units) = payload.units() {
            let active =
                units.all().filter(|unit| unit.is_active()).map(|unit| unit.0.clone()).collect();
            let starters = units.starters().map_err(GuardError::system("ask systemd"))?;
            return Ok(Self::Units {
                units: units.clone(),
                active,
                starters,
                uid: main_uid(units),
            });
        }
        let Some((project, (model, layout))) = payload.planned_project() else {
            return Ok(Self::Command);
        };
        // Find the services whose image name, such as `shop:latest`, no longer stands for their container's image.
        let mut replaced_images = BTreeSet::new();
        for container in &started.0 {
            let image_of_name =
                Image::find(&project.docker, &model.config.image(container.service())).await?;
            if image_of_name.is_none_or(|image| image.id != container.image) {
                replaced_images.insert(container.service().to_owned());
            }
        }
        let override_file =
            serde_json::to_vec(&started.override_file(model, layout, &replaced_images))
                .unwrap_or_default();
        Ok(Self::Project {
            docker: project.docker.clone(),
            invocation: model.invocation.clone(),
            started: started.clone(),
            override_file,
            kept: OnceLock::new(),
        })
    }

    pub fn was_running(&self) -> bool {
        match self {
            Self::Command => false,
            Self::Units { units, active, .. } => active.contains(&units.main.0),
            Self::Project { started, .. } => started.running().next().is_some(),
        }
    }

    /// Stops the units or the project. For a project, it also makes the copies that [`Self::kept`] returns.
    pub fn stop(&self, installation: &Installation) -> io::Result<()> {
        match self {
            Self::Command => Ok(()),
            Self::Units { units, .. } => units.systemctl(&["stop"]),
            Self::Project { invocation, started, kept, .. } => {
                let copies = stop_and_keep(invocation, started)?;
                // The list is stored for `put_files_back`, which is needed only if the project has to be started again.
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
            Self::Project { invocation, started, override_file, .. } if self.was_running() => {
                RestartPlan::Project {
                    invocation: invocation.clone(),
                    services: started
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
    /// settings or a missing file. `hostnames` are those that the services have to keep. `decided` are the paths in the
    /// containers that the user has given to `--replicate` or `--local`.
    pub async fn first_change(
        &self,
        hostnames: &BTreeMap<String, String>,
        decided: &[PathBuf],
    ) -> Result<Option<String>, GuardError> {
        match self {
            Self::Command => Ok(None),
            Self::Units { units, uid, .. } => Ok(match (*uid, main_uid(units)) {
                (Some(before), Some(now)) if before != now => {
                    Some(format!("it runs as the user {now} instead of {before}"))
                }
                _ => None,
            }),
            Self::Project { docker, started, .. } => {
                // Any container that was running has the project's name in its labels.
                let Some(container) = started.running().next() else { return Ok(None) };
                let successors =
                    ProjectContainers::find(docker, container.label("project")).await?;
                if let Some(changed_setting) = started.first_change(&successors, hostnames) {
                    return Ok(Some(changed_setting));
                }
                let was_running = |copy: &&KeptContainer| {
                    started.running().any(|container| container.name() == copy.original)
                };
                let mut copies = self.kept().iter().filter(was_running);
                Ok(copies.find_map(|copy| first_lost_file(copy, &successors, decided)))
            }
        }
    }
}

/// All that is needed to undo an addition on the machine where it began.
#[derive(Serialize, Deserialize)]
pub struct UndoPlan {
    /// The addition's number in the application's history, where its outcome can be looked up.
    pub release: u64,
    /// How often the cluster's approved definition of this application had changed before the addition. A higher value
    /// later shows that the addition got as far as being approved, so that a successor may have been installed.
    pub revision: u64,
    /// How to start the original again.
    pub(super) revival: RestartPlan,
    /// The application's directory on the mount.
    pub(super) data: PathBuf,
    /// The application's directory did not exist before.
    pub(super) is_new_directory: bool,
    /// The paths in that directory to which the addition copies data.
    pub(super) copies: Vec<PathBuf>,
}

/// An [`UndoPlan`] in a file, with an exclusive lock on the file, so that only one process acts on it.
pub struct StoredUndoPlan {
    pub undo_plan: UndoPlan,
    path: PathBuf,
    _lock: File,
}

/// The file of an application's stored plan: `.undo/NAME.add` in the directory of all installations.
fn plan_path(installation: &Installation) -> PathBuf {
    installation.undo_directory().with_added_extension("add")
}

impl UndoPlan {
    /// Writes the plan to the local disk, and locks the file.
    pub fn store(self, installation: &Installation) -> Result<StoredUndoPlan, GuardError> {
        let path = plan_path(installation);
        let store = || {
            let directory = path.parent().unwrap_or(Path::new("/"));
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            durable::write_with_mode(directory, &name, 0o600, &serde_json::to_vec(&self)?)?;
            let lock = File::open(&path)?;
            lock.lock().map(|()| lock)
        };
        let lock = store().map_err(failed("write", &path))?;
        Ok(StoredUndoPlan { undo_plan: self, path, _lock: lock })
    }

    /// Starts the application as it ran before. Returns whether it had been running.
    pub fn restart_original(
        &self,
        application: &str,
        successor: Successor,
    ) -> Result<bool, GuardError> {
        self.revival
            .run(application, successor)
            .map_err(GuardError::system("start the application again"))
    }

    /// Takes the copied data off the mount. If the addition created the directory and the successor was started on it,
    /// it may have new data. The directory is then renamed instead, and this returns its new path.
    pub fn clear_mount(&self) -> Result<Option<PathBuf>, GuardError> {
        if !self.is_new_directory {
            return discard(&self.data, &self.copies).map(|()| None);
        }
        // `begun_on` reads the marker of an incomplete copy, which is removed just before the successor's first start.
        if self.data.exists() && begun_on(&self.data).is_none() {
            return keep_failed(&self.data).map(Some);
        }
        remove_all(&self.data).map(|()| None).map_err(failed("remove", &self.data))
    }
}

impl StoredUndoPlan {
    /// The names of the applications that have a stored plan on this machine.
    pub fn applications(installations: &Path) -> Vec<String> {
        // The plans of all applications are in one directory, so any name leads to it.
        let directory =
            Installation::without_service(installations, "any").undo_directory().with_file_name("");
        let names = fs::read_dir(directory).into_iter().flatten().flatten();
        names
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".add")?.to_owned()))
            .collect()
    }

    /// Locks and reads the stored plan, or returns `None` if there is none. Waits while another process has the lock.
    pub fn take(installation: &Installation) -> Result<Option<Self>, GuardError> {
        let path = plan_path(installation);
        let read = || {
            let lock = File::open(&path)?;
            lock.lock()?;
            // The process that had the lock may have removed the file. Reading by the path then fails with `NotFound`.
            let undo_plan = serde_json::from_slice(&fs::read(&path)?)?;
            io::Result::Ok(Self { undo_plan, path: path.clone(), _lock: lock })
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(failed("read", &path)),
        }
    }

    pub fn remove(self) -> Result<(), GuardError> {
        // Only a project has a list of kept containers beside its plan.
        let _ = fs::remove_file(self.path.with_extension(KEPT_CONTAINERS_EXTENSION));
        fs::remove_file(&self.path).map_err(failed("remove", &self.path))
    }
}
