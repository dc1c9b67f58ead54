//! A definition on one machine: a local copy of it, its images, and a systemd service for its guard.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::{Definition, Store, editable, format, local_images};
use litefs_py_base::applications::INSTALLATIONS_DIRECTORY;
use litefs_py_base::approvals::Approval;
use litefs_py_base::durable;
use litefs_py_guard::app_version;
use litefs_py_guard::compose::{PROJECT_DIRECTORY, Project};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::isolation;
use litefs_py_guard::observation::Observed;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::systemd::{Unit, Units, quoted, systemctl, word, write_unit_file};
use litefs_py_guard::tree::{remove_tree, walk};
use litefs_py_guard::usual_paths::{self, OwnFiles, UsualPaths};

/// A machine runs the defined applications while this service does.
pub const SERVICE: &str = "litefs-py-apps.service";

const UNITS: &str = "/run/systemd/system";
const DEFINITION_FILE: &str = "definition.json";
/// It is written last, so it names only a complete installation.
const APPROVAL_FILE: &str = "approval.json";
/// The files of the user's own project that the user has changed, and the last update too.
const CONFLICTS_FILE: &str = "conflicts.json";

pub(super) const KEPT_CONTAINERS_EXTENSION: &str = "containers";

pub struct Installation {
    name: String,
    directory: PathBuf,
    has_service: bool,
}

fn units_of(definition: &Definition) -> Option<Units> {
    Units::new(definition.options.unit.clone())
}

impl Installation {
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            directory: Path::new(INSTALLATIONS_DIRECTORY).join(name),
            has_service: true,
        }
    }

    /// An installation below `root` that touches nothing else on the machine. The caller runs its guard.
    pub fn without_service(root: &Path, name: &str) -> Self {
        Self { name: name.to_owned(), directory: root.join(name), has_service: false }
    }

    /// The installations of this machine.
    pub fn all() -> Vec<Self> {
        let entries = fs::read_dir(INSTALLATIONS_DIRECTORY).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some(Self::new(entry.file_name().to_str()?))).collect()
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The directory of all installations.
    pub(super) fn root(&self) -> &Path {
        self.directory.parent().unwrap_or(&self.directory)
    }

    /// Where the data from before this release are, if it was made here without a backup, and has not proven to work.
    pub fn undo_copy(&self, release: u64) -> PathBuf {
        self.undo_directory().join(release.to_string())
    }

    /// It has one such copy at most.
    pub fn undo_directory(&self) -> PathBuf {
        self.directory.with_file_name(".undo").join(&self.name)
    }

    /// A command unpacks the files of a container here.
    pub(super) fn scratch_directory(&self) -> PathBuf {
        self.undo_directory().with_added_extension("scratch")
    }

    /// While an addition can be taken back, this file lists the original containers that it has kept.
    pub(super) fn kept_containers_file(&self) -> PathBuf {
        self.undo_directory().with_added_extension(KEPT_CONTAINERS_EXTENSION)
    }

    /// This file exists while the last `app update` on this machine has neither succeeded nor left its release in effect.
    pub fn attempt_file(&self) -> PathBuf {
        self.directory.join("update-attempt")
    }

    /// It is beside the installation, because `app add` writes it before there is one.
    pub fn version_file(&self) -> PathBuf {
        self.directory.with_file_name(".versions").join(&self.name)
    }

    /// Keeps the `--app-version` that root has typed on this machine.
    pub fn state_version(&self, version: &str) -> Result<(), GuardError> {
        let path = self.version_file();
        let state = || {
            path.parent()
                .iter()
                .try_for_each(|it| DirBuilder::new().recursive(true).mode(0o700).create(it))?;
            app_version::write(&path, version)
        };
        state().map_err(failed("write", &path))
    }

    pub fn project_directory(&self) -> PathBuf {
        self.directory.join("project")
    }

    pub fn conflicts(&self) -> BTreeSet<PathBuf> {
        serde_json::from_slice(&fs::read(self.directory.join(CONFLICTS_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    fn store_conflicts(&self, conflicts: &BTreeSet<PathBuf>) -> io::Result<()> {
        fs::write(self.directory.join(CONFLICTS_FILE), serde_json::to_vec(conflicts)?)
    }

    /// Rule 123: makes the usual paths fail, unless the application is running here, so that no backup saves old files.
    pub fn cover(&self) -> Result<(), GuardError> {
        let cannot_cover = failed("cover the paths of", self.name.as_ref());
        let paths = UsualPaths::of(&self.directory).map_err(&cannot_cover)?;
        paths.cover().map_err(cannot_cover)
    }

    /// Uncovers the paths of a service, because its package's scripts expect them.
    pub fn lift_covers(&self) {
        let Ok(paths) = UsualPaths::of(&self.directory) else { return };
        let Ok(definition) = self.definition() else { return };
        if units_of(&definition).is_some() {
            paths.lift_covers();
        }
    }

    /// Gives this machine the user's own directory of the project, if it lacks that.
    pub fn offer_project(&self) -> Result<(), GuardError> {
        let Some(project) =
            self.definition()?.project.filter(|project| !project.directory().exists())
        else {
            return Ok(());
        };
        let offered = editable::refresh(
            project.directory(),
            Path::new(""),
            &self.project_directory(),
            &BTreeSet::new(),
        );
        offered.map(drop).map_err(failed("write to", project.directory()))
    }

    fn install_project(&self, definition: &Definition, store: &Store) -> Result<(), GuardError> {
        let copy = self.project_directory();
        let new = self.directory.join("project.new");
        remove_tree(&new)?;
        let Some(project) = &definition.project else { return remove_tree(&copy) };
        store.unpack(project, &new)?;
        let is_replicated =
            definition.places.iter().any(|place| place == Path::new(PROJECT_DIRECTORY));
        definition.mode().adopted().map_or(Ok(()), Observed::create_parents)?;
        if definition.mode().policy().replaces_original && !is_replicated {
            // The guard runs its own copy, so the application does not depend on this.
            let refreshed = editable::refresh(project.directory(), &copy, &new, &self.conflicts());
            let conflicts = refreshed.unwrap_or_else(|error| {
                tracing::warn!(
                    "cannot update the project in {}: {error}",
                    project.directory().display()
                );
                [PathBuf::from(".")].into()
            });
            self.store_conflicts(&conflicts).map_err(failed("write to", &self.directory))?;
        }
        remove_tree(&copy)?;
        let install = || {
            fs::rename(&new, &copy)?;
            fs::write(self.compose_file(), project.model.to_string())?;
            // A sync of the whole file system would wait for all other programs, while the application is down.
            for (within, _) in
                walk(&copy)?.iter().filter(|(_, found)| found.is_file() || found.is_dir())
            {
                fs::File::open(copy.join(within))?.sync_all()?;
            }
            Ok(())
        };
        install().map_err(failed("write to", &self.directory))
    }

    pub(super) fn compose_file(&self) -> PathBuf {
        self.project_directory().join(".litefs-py-compose.json")
    }

    /// The service of the guard.
    pub fn unit(&self) -> String {
        format!("litefs-py-app-{}.service", self.name)
    }

    pub fn approval(&self) -> Option<Approval> {
        serde_json::from_slice(&fs::read(self.directory.join(APPROVAL_FILE)).ok()?).ok()
    }

    pub fn definition(&self) -> Result<Definition, GuardError> {
        let path = self.directory.join(DEFINITION_FILE);
        fs::read(&path).and_then(|bytes| format::decode(&bytes)).map_err(failed("read", &path))
    }

    /// Makes this machine have the approved definition, or none. Only the guard itself may replace a definition, between
    /// two runs. A removal stops the guard.
    pub fn update(&self, approval: &Approval, store: &Store) -> Result<(), GuardError> {
        let is_absent = approval.definition.is_none() && !self.directory.exists();
        if is_absent || self.approval().as_ref() == Some(approval) {
            return Ok(());
        }
        let stored =
            approval.definition.as_ref().map(|id| store.read_with_bytes(id)).transpose()?;
        let (new, bytes) = stored.unzip();
        let unit_file = Path::new(UNITS).join(self.unit());
        if new.is_none() && self.has_service && unit_file.exists() {
            systemctl(&["stop", "--", &self.unit()])
                .map_err(GuardError::system("stop the guard"))?;
        }
        if let Ok(old) = self.definition() {
            Self::uninstall(&old, new.as_ref())
                .map_err(GuardError::system("remove the application"))?;
            local_images::record(&old, &self.directory)?;
            if new.is_none() {
                // What a registry has provided is the user's own again.
                let pulled = old.images().filter(|image| image.archive.is_none());
                let pulled = pulled.map(|it| it.reference.clone()).collect();
                local_images::leave_names(&old, &self.directory)?;
                self.remove_images_except(pulled)?;
            }
        }
        if new.as_ref().is_none_or(|new| !new.mode().policy().replaces_original) {
            usual_paths::give_back(&self.directory, OwnFiles::PutBack)?;
        }
        let Some((new, bytes)) = new.zip(bytes) else {
            if self.has_service {
                // It is missing if no guard has run since the boot.
                let _ = fs::remove_file(unit_file);
                remove_tree(&guard_directory(&self.name))?;
            }
            // It is missing unless a version was stated.
            let _ = fs::remove_file(self.version_file());
            remove_tree(&self.undo_directory())?;
            return remove_tree(&self.directory);
        };
        let write = |name: &str, bytes: serde_json::Result<Vec<u8>>| {
            durable::write_with_mode(&self.directory, name, 0o600, &bytes?)
        };
        let cannot_write = failed("write to", &self.directory);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.directory)
            .map_err(&cannot_write)?;
        write(APPROVAL_FILE, Ok(Vec::new())).map_err(&cannot_write)?;
        self.install_project(&new, store)?;
        write(DEFINITION_FILE, Ok(bytes)).map_err(&cannot_write)?;
        write(APPROVAL_FILE, serde_json::to_vec(approval)).map_err(cannot_write)
    }

    /// Removes what the guards of `old` have left, and `new` has no use for.
    fn uninstall(old: &Definition, new: Option<&Definition>) -> io::Result<()> {
        if old.origin.is_some() {
            isolation::units::uninstall(&old.options.unit);
        }
        let kept = new.map_or(&[][..], |new| &new.options.unit);
        Units::uninstall(
            &old.options.unit.iter().filter(|unit| !kept.contains(unit)).collect::<Vec<_>>(),
        )?;
        let Some(project) = &old.project else { return Ok(()) };
        let next = new.and_then(|new| new.project.as_ref());
        if next.is_none_or(|next| next.name() != project.name()) {
            Project::uninstall(
                project.name(),
                project.files.first().map_or(Path::new(""), |it| it),
            )?;
            if old.origin.is_some() {
                Project::remove_resources(project.name())?;
            }
        }
        if let Some(new) = &new {
            local_images::pass_on_names(old, new);
        }
        Ok(())
    }

    /// `config` is the node's configuration file.
    pub fn start_guard(&self, program: &Path, config: &Path) -> Result<(), GuardError> {
        let name = &self.name;
        let program = quoted(program);
        let config = quoted(config);
        let search = std::env::var("PATH").unwrap_or_default();
        let search = word(format!("PATH={search}").as_ref());
        let text = format!(
            "[Unit]\nDescription=The guard of {name}\nRequires={SERVICE}\n\
             After={SERVICE} litefs-py.target docker.service\nStartLimitIntervalSec=0\n\n\
             [Service]\nType=notify\nEnvironment={search}\n\
             ExecStart={program} app guard {name} --config {config}\n\
             ExecStopPost=-{program} cleanup {name}\nSyslogIdentifier={name}\n\
             WatchdogSec=10\nKillMode=mixed\nRestart=always\nRestartSec=1\nTimeoutStopSec=10min\n"
        );
        let start = || {
            write_unit_file(&Path::new(UNITS).join(self.unit()), &text)?;
            Unit(self.unit()).load(&self.unit())?;
            systemctl(&["start", "--no-block", "--", &self.unit()]).map(drop)
        };
        start().map_err(GuardError::system("start the guard"))
    }

    /// Fetches the images of a definition that is not installed yet.
    pub fn fetch_images_of(
        &self,
        definition: &Definition,
        store: &Store,
    ) -> Result<(), GuardError> {
        local_images::fetch(definition, store, &self.directory)
    }

    /// Fetches the images that this machine lacks, and removes those that no release in the store has any more.
    pub fn fetch_images(&self, store: &Store) -> Result<(), GuardError> {
        let definition = self.definition()?;
        local_images::fetch(&definition, store, &self.directory)?;
        let Some(mut kept) = store.image_references() else { return Ok(()) };
        kept.extend(definition.images().map(|image| image.reference.clone()));
        self.remove_images_except(kept)
    }

    /// The images of the other installations stay too. A clone has those of its original.
    fn remove_images_except(&self, mut kept: BTreeSet<String>) -> Result<(), GuardError> {
        let others = Self::all().into_iter().filter(|other| other.name != self.name);
        for other in others.filter_map(|other| other.definition().ok()) {
            kept.extend(other.images().map(|image| image.reference.clone()));
        }
        local_images::remove_except(&kept, &self.directory)
    }
}
