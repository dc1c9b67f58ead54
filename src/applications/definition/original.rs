//! Handles the *original* of an application, which is how it ran on this machine before `app add` put it under the
//! cluster's control.
//!
//! An [`Original`] is recorded while the addition is planned. It stops the systemd units or the Compose project, and
//! later compares their supervised *successor* with them. If the addition fails, an [`UndoPlan`] starts the original
//! again, and takes the copied data off the replicated mount. That plan is written to the local disk before the stop,
//! so that the machine's `app serve` service can carry it out if the command has died.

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
        /// The enabled units that start the application. They are disabled when the application is removed.
        starters: BTreeSet<String>,
        /// The user of the main process, if it was running as a user with a name.
        uid: Option<u32>,
    },
    Project {
        docker: Docker,
        invocation: Invocation,
        started: ProjectContainers,
        /// A Compose file that makes the same containers again.
        override_file: Vec<u8>,
        /// Copies of the containers that had files in their writable layers. [`Original::stop`] sets this.
        kept: OnceLock<Vec<KeptContainer>>,
    },
}

/// The stored instructions for starting an original again.
#[derive(Serialize, Deserialize)]
pub(super) enum RestartPlan {
    Nothing,
    Units { active: Vec<String>, starters: BTreeSet<String>, was_running: bool },
    Project { invocation: Invocation, services: BTreeSet<String>, override_file: Vec<u8> },
}

/// What has replaced the original since it stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Successor {
    /// Nothing has, so its units and containers are as they were.
    None,
    /// The cluster had installed the application, and has removed it again. That has disabled its units, or replaced its
    /// containers.
    Removed,
}

impl RestartPlan {
    /// Starts the original again. Returns whether the application itself was running before, and not only a socket or
    /// the like.
    pub fn run(&self, application: &str, successor: Successor) -> io::Result<bool> {
        match self {
            Self::Nothing => Ok(false),
            Self::Units { active, starters, was_running } => {
                if successor == Successor::Removed {
                    for starter in starters {
                        systemctl(&["enable", "--", starter])?;
                    }
                }
                // A socket has to start before its service, which is listed first.
                active
                    .iter()
                    .rev()
                    .try_for_each(|unit| systemctl(&["start", "--", unit]).map(drop))?;
                Ok(*was_running)
            }
            Self::Project { invocation, services, .. } if successor == Successor::None => {
                tool::output(invocation.command().arg("start").args(services)).map(|_| true)
            }
            Self::Project { invocation, services, override_file } => {
                let directory = guard_directory(application);
                std::fs::create_dir_all(&directory)?;
                let file = "original.json";
                durable::write_with_mode(&directory, file, 0o600, override_file)?;
                let mut again = invocation.clone();
                again.files.push(directory.join(file));
                let up = |how: &[&str]| {
                    tool::output(
                        again
                            .command()
                            .args(["up", "--pull=never", "--no-build"])
                            .args(how)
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
    let mut wanted = kept.iter().filter(|it| services.contains(&it.service));
    wanted.try_for_each(|it| it.put_back(&installation.scratch_directory()))
}

/// Stops a project, and keeps each container that has files of its own.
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
            let lasting = files.into_iter().filter(|file| file.matters(&[])).map(|file| file.path);
            kept.push(KeptContainer::keep(
                container,
                lasting.filter(|it| it.to_str().is_some()).collect(),
            )?);
        }
    }
    Ok(kept)
}

/// Describes the first file of an original container that its successor among `now` has not recreated within
/// [`START_TIME`]. Files below the `decided` paths are ignored. This blocks.
fn first_lost_file(
    kept: &KeptContainer,
    now: &ProjectContainers,
    decided: &[PathBuf],
) -> Option<String> {
    let successor = now.running().find(|it| it.name() == kept.original)?;
    let root = PathBuf::from(format!("/proc/{}/root", successor.state.pid));
    let deadline = Instant::now() + START_TIME;
    let is_lost = |file: &&PathBuf| {
        let path = root.join(file.strip_prefix("/").unwrap_or(Path::new("")));
        while path.symlink_metadata().is_err() {
            if Instant::now() > deadline {
                return true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        false
    };
    let lost = kept
        .files
        .iter()
        .filter(|file| !decided.iter().any(|it| file.starts_with(it)))
        .find(is_lost)?;
    Some(format!(
        "{} had {} outside its volumes; give --replicate or --local for {}",
        kept.service,
        lost.display(),
        directory_to_choose(lost).display()
    ))
}

fn main_uid(units: &Units) -> Option<u32> {
    let uid = Process::from_pid(units.main_state().ok()?.pid)?.uid;
    // systemd may give a dynamic user another number.
    Accounts::users().numbered(uid).map(|_| uid)
}

impl Original {
    /// Records the present state of the application. `started` are the containers of a Compose project.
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
        let mut replaced_images = BTreeSet::new();
        for container in &started.0 {
            let named =
                Image::find(&project.docker, &model.config.image(container.service())).await?;
            if named.is_none_or(|image| image.id != container.image) {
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

    pub fn stop(&self, installation: &Installation) -> io::Result<()> {
        match self {
            Self::Command => Ok(()),
            Self::Units { units, .. } => units.systemctl(&["stop"]),
            Self::Project { invocation, started, kept, .. } => {
                let all = stop_and_keep(invocation, started)?;
                // Only a project that was running is started again by an `UndoPlan`, beside which the list is stored.
                if self.was_running() {
                    durable::write(
                        &installation.kept_containers_file(),
                        &serde_json::to_vec(&all)?,
                    )?;
                }
                kept.get_or_init(|| all);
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

    pub fn revival(&self) -> RestartPlan {
        match self {
            Self::Units { active, starters, .. } => RestartPlan::Units {
                active: active.clone(),
                starters: starters.clone(),
                was_running: self.was_running(),
            },
            Self::Project { invocation, started, override_file, .. } if self.was_running() => {
                RestartPlan::Project {
                    invocation: invocation.clone(),
                    services: started.running().map(|one| one.service().to_owned()).collect(),
                    override_file: override_file.clone(),
                }
            }
            Self::Command | Self::Project { .. } => RestartPlan::Nothing,
        }
    }

    /// Describes the first way in which the successor differs from the original, such as its user, a container's
    /// settings or a missing file. `decided` are the paths in the containers that the user has chosen to replicate or
    /// to give up.
    pub async fn first_change(
        &self,
        hostnames: &BTreeMap<String, String>,
        decided: &[PathBuf],
    ) -> Result<Option<String>, GuardError> {
        Ok(match self {
            Self::Command => None,
            Self::Units { units, uid, .. } => {
                let changed = uid.zip(main_uid(units)).filter(|(before, now)| before != now);
                changed
                    .map(|(before, now)| format!("it runs as the user {now} instead of {before}"))
            }
            Self::Project { docker, started, .. } => match started.running().next() {
                Some(one) => {
                    let now = ProjectContainers::find(docker, one.label("project")).await?;
                    let mut kept = self
                        .kept()
                        .iter()
                        .filter(|it| started.running().any(|one| one.name() == it.original));
                    started
                        .first_change(&now, hostnames)
                        .or_else(|| kept.find_map(|it| first_lost_file(it, &now, decided)))
                }
                None => None,
            },
        })
    }
}

/// All that is needed to undo an addition on the machine where it began.
#[derive(Serialize, Deserialize)]
pub struct UndoPlan {
    /// The release that the addition makes.
    pub release: u64,
    /// The revision of the application's approval (root's choice of a definition) before the addition, or 0 if it had
    /// none.
    pub revision: u64,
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

fn path_of(installation: &Installation) -> PathBuf {
    installation.undo_directory().with_added_extension("add")
}

impl UndoPlan {
    /// Writes the plan to the local disk, and locks the file.
    pub fn store(self, installation: &Installation) -> Result<StoredUndoPlan, GuardError> {
        let path = path_of(installation);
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

    /// Starts the application as it ran before. Returns whether it did run.
    pub fn restart_original(
        &self,
        application: &str,
        successor: Successor,
    ) -> Result<bool, GuardError> {
        self.revival
            .run(application, successor)
            .map_err(GuardError::system("start the application again"))
    }

    /// Takes the copied data off the mount. If the addition created the directory and completed the copy, the
    /// application may have run on it. The directory is then renamed instead, and this returns its new path.
    pub fn clear_mount(&self) -> Result<Option<PathBuf>, GuardError> {
        if !self.is_new_directory {
            return discard(&self.data, &self.copies).map(|()| None);
        }
        if self.data.exists() && begun_on(&self.data).is_none() {
            return keep_failed(&self.data).map(Some);
        }
        remove_all(&self.data).map(|()| None).map_err(failed("remove", &self.data))
    }
}

impl StoredUndoPlan {
    /// The names of the applications that have a stored plan on this machine.
    pub fn applications(installations: &Path) -> Vec<String> {
        let directory =
            Installation::without_service(installations, "any").undo_directory().with_file_name("");
        let names = fs::read_dir(directory).into_iter().flatten().flatten();
        names
            .filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".add")?.to_owned()))
            .collect()
    }

    /// Locks and reads the stored plan, or returns `None` if there is none. Waits while another process has the lock.
    pub fn take(installation: &Installation) -> Result<Option<Self>, GuardError> {
        let path = path_of(installation);
        let read = || {
            let lock = File::open(&path)?;
            lock.lock()?;
            // Its last holder may have removed it.
            let undo_plan = serde_json::from_slice(&fs::read(&path)?)?;
            io::Result::Ok(Self { undo_plan, path: path.clone(), _lock: lock })
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(failed("read", &path)),
        }
    }

    pub fn remove(self) -> Result<(), GuardError> {
        // Only a project has this list.
        let _ = fs::remove_file(self.path.with_extension(KEPT_CONTAINERS_EXTENSION));
        fs::remove_file(&self.path).map_err(failed("remove", &self.path))
    }
}
