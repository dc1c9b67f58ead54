//! Undoes a failed `app add`, even if the command has died meanwhile.
//!
//! An *addition* copies an application's data onto the replicated mount, and stops the *original* (the application as it
//! ran before). The cluster then *approves* the application, and the machines install it.
//!
//! 1. Before that, [`UndoPlan::store`] writes the plan to the local disk, and locks it. If the command dies, the
//!    machine's `app serve` service gets it with [`StoredUndoPlan::lock_and_read`].
//! 2. After a failure, [`UndoPlan::restart_original`] starts the original again, and [`UndoPlan::clear_mount`] takes
//!    the copied data off the mount.
//! 3. [`StoredUndoPlan::remove`] removes the plan, whatever the outcome was.

use super::installation::UNDO_DIRECTORY;
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Installation;
use super::installation::KEPT_CONTAINERS_EXTENSION;
use super::kept_container::KeptContainer;
use super::transfer::discard;
use crate::local_copy::set_failed_data_aside;
use litefs_py_base::durable;
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::incomplete_copy::begun_on;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::systemd::systemctl;
use litefs_py_guard::tool;
use litefs_py_guard::tree::{remove_all, unless_removed};

/// All that is needed to undo an addition on the machine where it began.
#[derive(Serialize, Deserialize)]
pub struct UndoPlan {
    /// The addition's number in the application's history, where its outcome can be looked up.
    pub release: u64,
    /// The cluster's counter of the application's approvals, from before the addition. A higher value later shows that
    /// the addition was approved, so that it may have been installed.
    pub revision: u64,
    /// How to start the original again.
    #[serde(rename = "revival")]
    pub(super) restart: RestartPlan,
    /// The application's directory on the mount.
    pub(super) data: PathBuf,
    /// The application's directory did not exist before.
    pub(super) is_new_directory: bool,
    /// The paths in that directory to which the addition copies data.
    pub(super) copies: Vec<PathBuf>,
}

/// How to start an original again.
#[derive(Serialize, Deserialize)]
pub(super) enum RestartPlan {
    Nothing,
    Units {
        /// The names of the units that were active.
        active: Vec<String>,
        /// The enabled units that start the application at boot. If the cluster installs the application and removes it
        /// again, that leaves them disabled.
        starters: BTreeSet<String>,
        /// Whether the main unit was among the active ones.
        was_running: bool,
    },
    Project {
        /// The options with which `docker compose` is called for this project.
        invocation: Invocation,
        /// The services that were running.
        services: BTreeSet<String>,
        /// A Compose override file, which is needed to create those containers again. It has what the project's own
        /// files lack: the anonymous volumes, the host names, and a container's image if its tag has moved to another
        /// image.
        override_file: Vec<u8>,
    },
}

/// How far an addition had got when it was undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdditionReached {
    /// The original's units or containers were only stopped.
    Stopped,
    /// The cluster had installed the application, and has removed it again. That has disabled its units, or replaced its
    /// containers.
    Installed,
}

/// An [`UndoPlan`] in a file, with an exclusive lock on the file, so that only one process acts on it.
pub struct StoredUndoPlan {
    pub undo_plan: UndoPlan,
    path: PathBuf,
    _lock: File,
}

/// The file of an application's stored plan. An [`Installation`] is the local files of one application on this machine,
/// and the plan is `.undo/NAME.add` in the directory of all installations.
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
        reached: AdditionReached,
    ) -> Result<bool, GuardError> {
        self.restart
            .run(application, reached)
            .map_err(GuardError::system("start the application again"))
    }

    /// Takes the copied data off the mount. If the addition created the directory and the application was started on it,
    /// it may have new data. The directory is then renamed instead, and this returns its new path.
    pub fn clear_mount(&self) -> Result<Option<PathBuf>, GuardError> {
        if !self.is_new_directory {
            return discard(&self.data, &self.copies).map(|()| None);
        }
        // The marker of an incomplete copy is removed just before the application's first start on the mount.
        let has_marker = || begun_on(&self.data).is_some();
        if self.data.exists() && !has_marker() {
            return set_failed_data_aside(&self.data).map(Some);
        }
        remove_all(&self.data).map(|()| None).map_err(failed("remove", &self.data))
    }
}

impl StoredUndoPlan {
    /// The names of the applications that have a stored plan. `installations` is the directory of all installations.
    pub fn applications(installations: &Path) -> Vec<String> {
        let names =
            fs::read_dir(installations.join(UNDO_DIRECTORY)).into_iter().flatten().flatten();
        names
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".add")?.to_owned()))
            .collect()
    }

    /// Locks and reads the stored plan, or returns `None` if there is none. Waits while another process has the lock.
    pub fn lock_and_read(installation: &Installation) -> Result<Option<Self>, GuardError> {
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
        // Beside the plan of a Compose project is a list of the snapshots of its original containers.
        let _ = fs::remove_file(self.path.with_extension(KEPT_CONTAINERS_EXTENSION));
        fs::remove_file(&self.path).map_err(failed("remove", &self.path))
    }
}

impl RestartPlan {
    /// Starts the original again. Returns whether the application itself had been running, so false if nothing or only a
    /// socket or timer unit was active.
    pub fn run(&self, application: &str, reached: AdditionReached) -> io::Result<bool> {
        match self {
            Self::Nothing => Ok(false),
            Self::Units { active, starters, was_running } => {
                if reached == AdditionReached::Installed {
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
            Self::Project { invocation, services, .. } if reached == AdditionReached::Stopped => {
                tool::output(invocation.command().arg("start").args(services)).map(|_| true)
            }
            Self::Project { invocation, services, override_file } => {
                recreate_containers(application, invocation, services, override_file).map(|()| true)
            }
        }
    }
}

/// Creates the original containers of these services again, restores their files, and only then starts them.
fn recreate_containers(
    application: &str,
    invocation: &Invocation,
    services: &BTreeSet<String>,
    override_file: &[u8],
) -> io::Result<()> {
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
    outcome.map(drop)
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
