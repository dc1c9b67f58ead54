//! Installs an application on this machine, updates it, and removes it again.
//!
//! A *definition* describes how to run an application, and is kept in the [`Store`] on the replicated mount. An
//! *approval* is the cluster's record of the one definition that root allows all machines to run. Each machine follows
//! the approval with an [`Installation`]: a local directory with a verified copy of the definition and of its Compose
//! project, the container images, and a systemd service for the *guard*, the process that supervises the application.
//!
//! [`Installation::update`] does the installing and the removing, and [`Installation::start_guard`] starts the service.
//! [`paths`] names the installation's files, [`project`] installs a Compose project, and [`images`] fetches its images.
//! Each image is recorded in the directory, so that it can be removed later.
//!
//! An application normally takes over the *usual paths* at which it expects its data, such as `/var/lib/gitea`, and
//! [`Installation::cover`] blocks them while it runs elsewhere. A *clone*, which is a test copy of another application,
//! does not take them over.

mod images;
mod paths;
mod project;

pub(super) use self::paths::{KEPT_CONTAINERS_EXTENSION, UNDO_DIRECTORY};

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{Definition, Store, format, local_images};
use litefs_py_base::applications::INSTALLATIONS_DIRECTORY;
use litefs_py_base::approvals::Approval;
use litefs_py_base::durable;
use litefs_py_guard::compose::Project;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::isolation;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::systemd::{
    Unit, Units, quote_unit_argument, quote_unit_setting, systemctl, write_unit_file,
};
use litefs_py_guard::tree::remove_tree;
use litefs_py_guard::usual_paths::{self, OwnFiles, UsualPaths};

/// The systemd service that watches the approvals, and starts a guard for each application.
pub const SERVICE: &str = "litefs-py-apps.service";

/// The directory for the units of the guards.
const GUARD_UNIT_DIRECTORY: &str = "/run/systemd/system";
const DEFINITION_FILE: &str = "definition.json";
/// The approval that is installed. It is emptied first and written last, so it names only a complete installation.
const APPROVAL_FILE: &str = "approval.json";

/// The local files of one application on this machine, which need not exist yet.
pub struct Installation {
    name: String,
    directory: PathBuf,
    /// Whether systemd runs the guard. It does not on a `dev` cluster.
    has_service: bool,
}

/// The systemd units that the application consists of, or `None` for a command or a Compose project.
fn units_of(definition: &Definition) -> Option<Units> {
    Units::new(definition.options.unit.clone())
}

impl Installation {
    /// The installation of this application in the machine's standard directory.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            directory: Path::new(INSTALLATIONS_DIRECTORY).join(name),
            has_service: true,
        }
    }

    /// An installation below `root`, for a `dev` cluster, whose nodes share one machine. It gets no systemd service, so
    /// the caller runs its guard.
    pub fn without_service(root: &Path, name: &str) -> Self {
        Self { name: name.to_owned(), directory: root.join(name), has_service: false }
    }

    /// An installation for each entry of the standard directory. Some entries, such as `.undo`, have no definition.
    pub fn all() -> Vec<Self> {
        let entries = fs::read_dir(INSTALLATIONS_DIRECTORY).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some(Self::new(entry.file_name().to_str()?))).collect()
    }

    /// The approval that is installed, or `None` if there is no complete installation.
    pub fn approval(&self) -> Option<Approval> {
        serde_json::from_slice(&fs::read(self.directory.join(APPROVAL_FILE)).ok()?).ok()
    }

    pub fn definition(&self) -> Result<Definition, GuardError> {
        let path = self.directory.join(DEFINITION_FILE);
        fs::read(&path).and_then(|bytes| format::decode(&bytes)).map_err(failed("read", &path))
    }

    /// Installs the approved definition, or removes the installation if the approval names none.
    ///
    /// To replace a definition, only the guard may call this, between two runs of the application. A removal stops the
    /// guard, and so is called from outside it.
    pub fn update(&self, approval: &Approval, store: &Store) -> Result<(), GuardError> {
        let is_removed_already = approval.definition.is_none() && !self.directory.exists();
        if is_removed_already || self.approval().as_ref() == Some(approval) {
            return Ok(());
        }
        match &approval.definition {
            Some(id) => self.install(approval, id, store),
            None => self.remove(),
        }
    }

    /// Installs the definition with this id, in place of the present one if there is one.
    fn install(&self, approval: &Approval, id: &str, store: &Store) -> Result<(), GuardError> {
        let (new, bytes) = store.read_with_bytes(id)?;
        if let Ok(old) = self.definition() {
            self.clean_up_after(&old, Some(&new))?;
        }
        // A clone does not, and neither does a definition of the oldest format.
        let takes_usual_paths = new.mode().policy().replaces_original;
        if !takes_usual_paths {
            self.give_back_usual_paths()?;
        }
        self.write_files(approval, &new, &bytes, store)
    }

    /// Stops the guard, and removes all that the installation has set up on this machine.
    fn remove(&self) -> Result<(), GuardError> {
        if self.has_service && self.unit_file().exists() {
            systemctl(&["stop", "--", &self.guard_unit()])
                .map_err(GuardError::system("stop the guard"))?;
        }

        if let Ok(old) = self.definition() {
            self.clean_up_after(&old, None)?;
            // The user keeps the images that were pulled from a registry, and the tags from the Compose file.
            let pulled = old.images().filter(|image| image.archive.is_none());
            let pulled = pulled.map(|image| image.reference.clone()).collect();
            local_images::forget_names(&old, &self.directory)?;
            self.remove_images_except(pulled)?;
        }
        self.give_back_usual_paths()?;
        self.remove_files()
    }

    /// Cleans up after a definition that is replaced by `new`, or removed.
    fn clean_up_after(&self, old: &Definition, new: Option<&Definition>) -> Result<(), GuardError> {
        Self::remove_units_and_containers(old, new)
            .map_err(GuardError::system("remove the application"))?;
        if let Some(new) = new {
            // Make tags such as `shop:latest` point to the new images.
            local_images::move_names(old, new);
        }
        // Only recorded images are ever removed, so the record must have the old ones before their definition is gone.
        local_images::record(old, &self.directory)
    }

    /// Unmounts the usual paths, and puts back the files that this machine had there.
    fn give_back_usual_paths(&self) -> Result<(), GuardError> {
        usual_paths::give_back(&self.directory, OwnFiles::PutBack)
    }

    /// Writes the installation's files. `bytes` are the definition as it is stored, which is what root has approved.
    fn write_files(
        &self,
        approval: &Approval,
        definition: &Definition,
        bytes: &[u8],
        store: &Store,
    ) -> Result<(), GuardError> {
        let write = |name: &str, bytes: &[u8]| {
            durable::write_with_mode(&self.directory, name, 0o600, bytes)
        };
        let cannot_write = failed("write to", &self.directory);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .map_err(&cannot_write)?;
        write(APPROVAL_FILE, &[]).map_err(&cannot_write)?;
        self.install_project(definition, store)?;
        write(DEFINITION_FILE, bytes).map_err(&cannot_write)?;
        let approval = serde_json::to_vec(approval).map_err(|error| cannot_write(error.into()))?;
        write(APPROVAL_FILE, &approval).map_err(cannot_write)
    }

    /// Removes the installation's directory, and its files outside of that.
    fn remove_files(&self) -> Result<(), GuardError> {
        if self.has_service {
            // The unit is missing if no guard has run since the boot.
            let _ = fs::remove_file(self.unit_file());
            remove_tree(&guard_directory(&self.name))?;
        }
        // This file is missing unless the user has given `--app-version`.
        let _ = fs::remove_file(self.version_file());
        remove_tree(&self.undo_directory())?;
        remove_tree(&self.directory)
    }

    /// Removes what the guards of `old` have set up in systemd and Docker, and what `new` has no use for.
    fn remove_units_and_containers(old: &Definition, new: Option<&Definition>) -> io::Result<()> {
        // The units of a clone were generated, so their files are removed. Other units only lose the guard's drop-ins.
        let is_clone = old.origin.is_some();
        if is_clone {
            isolation::units::uninstall(&old.options.unit);
        }
        let kept_units = new.map_or(&[][..], |new| &new.options.unit);
        Units::uninstall(
            &old.options.unit.iter().filter(|unit| !kept_units.contains(unit)).collect::<Vec<_>>(),
        )?;

        // The containers stay if the new definition is a project with the same name.
        let Some(project) = &old.project else { return Ok(()) };
        let new_project = new.and_then(|new| new.project.as_ref());
        if new_project.is_none_or(|new_project| new_project.name() != project.name()) {
            let user_file = project.files.first().map_or(Path::new(""), PathBuf::as_path);
            Project::uninstall(project.name(), user_file)?;
            if is_clone {
                // Its networks and volumes.
                Project::remove_resources(project.name())?;
            }
        }
        Ok(())
    }

    /// Writes the guard's systemd unit, and starts it without waiting. `config` is the node's configuration file.
    pub fn start_guard(&self, program: &Path, config: &Path) -> Result<(), GuardError> {
        let name = &self.name;
        let program = quote_unit_argument(program);
        let config = quote_unit_argument(config);
        // The guard gets this process's `PATH`.
        let search_path = std::env::var("PATH").unwrap_or_default();
        let environment = quote_unit_setting(format!("PATH={search_path}").as_ref());
        let text = format!(
            "[Unit]\nDescription=The guard of {name}\nRequires={SERVICE}\n\
             After={SERVICE} litefs-py.target docker.service\nStartLimitIntervalSec=0\n\n\
             [Service]\nType=notify\nEnvironment={environment}\n\
             ExecStart={program} app guard {name} --config {config}\n\
             ExecStopPost=-{program} cleanup {name}\nSyslogIdentifier={name}\n\
             WatchdogSec=10\nKillMode=mixed\nRestart=always\nRestartSec=1\nTimeoutStopSec=10min\n"
        );
        let start = || {
            write_unit_file(&self.unit_file(), &text)?;
            // This runs `daemon-reload`, unless systemd has the present version of the file.
            let guard_unit = self.guard_unit();
            Unit(guard_unit.clone()).reload_unless_loaded(/* file_name */ &guard_unit)?;
            systemctl(&["start", "--no-block", "--", &guard_unit]).map(drop)
        };
        start().map_err(GuardError::system("start the guard"))
    }

    /// Unless the application runs here, mounts a *cover* over each path at which it expects its data, such as
    /// `/var/lib/gitea`. Any access to a cover fails. Otherwise a backup tool on this machine would save outdated files.
    pub fn cover(&self) -> Result<(), GuardError> {
        let cannot_cover = failed("cover the paths of", self.name.as_ref());
        let paths = UsualPaths::load(&self.directory).map_err(&cannot_cover)?;
        paths.cover().map_err(cannot_cover)
    }

    /// Removes the covers while dpkg runs, because a package's scripts expect the paths. This applies only to an
    /// application that consists of systemd units.
    pub fn lift_covers(&self) {
        let Ok(paths) = UsualPaths::load(&self.directory) else { return };
        let Ok(definition) = self.definition() else { return };
        if units_of(&definition).is_some() {
            paths.lift_covers();
        }
    }
}
