//! Installs an application on this machine, updates it, and removes it again.
//!
//! A *definition* describes how to run an application, and is kept in the [`Store`] on the replicated mount. An
//! *approval* is the cluster's record of the one definition that root allows all machines to run. Each machine follows
//! the approval with an [`Installation`]: a local directory with a verified copy of the definition and of its Compose
//! project, the container images, and a systemd service for the *guard*, the process that supervises the application.
//!
//! [`Installation::update`] does the installing and the removing, and [`Installation::start_guard`] starts the service.
//! Most other methods only name the installation's files.
//!
//! A Compose project is on each machine twice. The guard runs the *installed* copy, which nobody edits. The *editable*
//! directory is at the path where the user first had the project, and is the input of `app update`. [`merge_project`]
//! brings it up to date.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::mirror::copy_attributes;
use super::{Definition, Store, format, local_images};
use litefs_py_base::applications::INSTALLATIONS_DIRECTORY;
use litefs_py_base::approvals::Approval;
use litefs_py_base::durable;
use litefs_py_guard::compose::frozen::is_same;
use litefs_py_guard::compose::{PROJECT_DIRECTORY, Project};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::paths::{guard_directory, resolve};
use litefs_py_guard::systemd::{Unit, Units, quoted, systemctl, word, write_unit_file};
use litefs_py_guard::tree::{remove_tree, unless_removed, walk};
use litefs_py_guard::usual_paths::{self, OwnFiles, UsualPaths};
use litefs_py_guard::{app_version, isolation};

/// The systemd service that watches the approvals, and starts a guard for each application.
pub const SERVICE: &str = "litefs-py-apps.service";

/// The directory for the units of the guards.
const UNITS: &str = "/run/systemd/system";
const DEFINITION_FILE: &str = "definition.json";
/// The approval that is installed. It is emptied first and written last, so it names only a complete installation.
const APPROVAL_FILE: &str = "approval.json";
/// Lists the files of the user's Compose project that both the user and an update have changed.
const CONFLICTS_FILE: &str = "conflicts.json";

/// The extension of [`Installation::kept_containers_file`].
pub(super) const KEPT_CONTAINERS_EXTENSION: &str = "containers";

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

    /// The path for a local copy of the data from before the update with the number `release`. An update makes that
    /// copy on its machine if the cluster has no backup, and keeps it until the new release has proven to work.
    pub fn undo_copy(&self, release: u64) -> PathBuf {
        self.undo_directory().join(release.to_string())
    }

    /// The directory of [`Self::undo_copy`], which holds one copy at most.
    pub fn undo_directory(&self) -> PathBuf {
        self.directory.with_file_name(".undo").join(&self.name)
    }

    /// A temporary directory for unpacking the files of a container.
    pub(super) fn scratch_directory(&self) -> PathBuf {
        self.undo_directory().with_added_extension("scratch")
    }

    /// `app add` keeps copies of the containers that it replaces. This file lists them while the addition can be undone.
    pub(super) fn kept_containers_file(&self) -> PathBuf {
        self.undo_directory().with_added_extension(KEPT_CONTAINERS_EXTENSION)
    }

    /// `app update` creates this file as a marker. It stays if the update fails and the earlier release remains in
    /// effect.
    pub fn attempt_file(&self) -> PathBuf {
        self.directory.join("update-attempt")
    }

    /// The file with this machine's `--app-version`. It is outside the installation, because `app add` writes it before
    /// there is one.
    pub fn version_file(&self) -> PathBuf {
        self.directory.with_file_name(".versions").join(&self.name)
    }

    /// Keeps the `--app-version` that root has typed on this machine.
    pub fn record_app_version(&self, version: &str) -> Result<(), GuardError> {
        let path = self.version_file();
        let write = || {
            create_private_parent(&path)?;
            app_version::write(&path, version)
        };
        write().map_err(failed("write", &path))
    }

    /// The directory with the copy of the Compose project that the guard runs.
    pub fn project_directory(&self) -> PathBuf {
        self.directory.join("project")
    }

    /// The files of the user's Compose project that an update has left alone, because the user has changed them too.
    pub fn conflicts(&self) -> BTreeSet<PathBuf> {
        serde_json::from_slice(&fs::read(self.directory.join(CONFLICTS_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    fn store_conflicts(&self, conflicts: &BTreeSet<PathBuf>) -> io::Result<()> {
        fs::write(self.directory.join(CONFLICTS_FILE), serde_json::to_vec(conflicts)?)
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

    /// Creates the user's editable directory of the Compose project from the installed copy, if this machine lacks it.
    pub fn create_editable_project(&self) -> Result<(), GuardError> {
        let Some(project) =
            self.definition()?.project.filter(|project| !project.directory().exists())
        else {
            return Ok(());
        };
        let (no_earlier_version, no_conflicts) = (Path::new(""), BTreeSet::new());
        merge_project(
            project.directory(),
            no_earlier_version,
            &self.project_directory(),
            &no_conflicts,
        )
        .map(drop)
        .map_err(failed("write to", project.directory()))
    }

    /// Replaces the guard's copy of the Compose project, and merges the changes into the user's editable directory.
    fn install_project(&self, definition: &Definition, store: &Store) -> Result<(), GuardError> {
        let installed = self.project_directory();
        let new = self.directory.join("project.new");
        remove_tree(&new)?;
        let Some(project) = &definition.project else { return remove_tree(&installed) };
        store.unpack(project, &new)?;

        // Create the directories above the project and its data, with the owners and modes of the first machine.
        if let Some(observed) = definition.mode().adopted() {
            observed.create_parents()?;
        }
        // A clone has no editable directory, and one that is replicated as a whole is up to date anyway.
        let is_replicated =
            definition.places.iter().any(|place| place == Path::new(PROJECT_DIRECTORY));
        if definition.mode().policy().replaces_original && !is_replicated {
            // The guard runs its own copy, so a failure here is no error. It counts as a conflict of the whole
            // directory.
            let merged = merge_project(project.directory(), &installed, &new, &self.conflicts());
            let conflicts = merged.unwrap_or_else(|error| {
                tracing::warn!(
                    "cannot update the project in {}: {error}",
                    project.directory().display()
                );
                [PathBuf::from(".")].into()
            });
            self.store_conflicts(&conflicts).map_err(failed("write to", &self.directory))?;
        }

        remove_tree(&installed)?;
        let install = || {
            fs::rename(&new, &installed)?;
            fs::write(self.compose_file(), project.model.to_string())?;
            // Sync each file. `syncfs` would wait for the writes of all other programs, while the application is down.
            for (relative, _) in walk(&installed)?
                .iter()
                .filter(|(_, metadata)| metadata.is_file() || metadata.is_dir())
            {
                fs::File::open(installed.join(relative))?.sync_all()?;
            }
            Ok(())
        };
        install().map_err(failed("write to", &self.directory))
    }

    /// The resolved Compose file that the guard runs.
    pub(super) fn compose_file(&self) -> PathBuf {
        self.project_directory().join(".litefs-py-compose.json")
    }

    /// The name of the guard's systemd service.
    pub fn unit(&self) -> String {
        format!("litefs-py-app-{}.service", self.name)
    }

    /// The approval that is installed, or `None` if there is no complete installation.
    pub fn approval(&self) -> Option<Approval> {
        serde_json::from_slice(&fs::read(self.directory.join(APPROVAL_FILE)).ok()?).ok()
    }

    pub fn definition(&self) -> Result<Definition, GuardError> {
        let path = self.directory.join(DEFINITION_FILE);
        fs::read(&path).and_then(|bytes| format::decode(&bytes)).map_err(failed("read", &path))
    }

    /// Installs the approved definition, or removes the installation if the approval names none. Only the guard itself
    /// may replace a definition, between two runs of the application. A removal stops the guard.
    pub fn update(&self, approval: &Approval, store: &Store) -> Result<(), GuardError> {
        let is_removed_already = approval.definition.is_none() && !self.directory.exists();
        if is_removed_already || self.approval().as_ref() == Some(approval) {
            return Ok(());
        }
        // The new definition with its stored bytes. `None` means that the application is to be removed.
        let stored =
            approval.definition.as_ref().map(|id| store.read_with_bytes(id)).transpose()?;
        let new = stored.as_ref().map(|(definition, _)| definition);
        let is_removal = new.is_none();
        if is_removal && self.has_service && self.unit_file().exists() {
            systemctl(&["stop", "--", &self.unit()])
                .map_err(GuardError::system("stop the guard"))?;
        }

        // Clean up after the old definition, if there is one.
        if let Ok(old) = self.definition() {
            Self::uninstall(&old, new).map_err(GuardError::system("remove the application"))?;
            local_images::record(&old, &self.directory)?;
            if is_removal {
                // The user keeps the images that were pulled from a registry, and the tags from the Compose file.
                let pulled = old.images().filter(|image| image.archive.is_none());
                let pulled = pulled.map(|image| image.reference.clone()).collect();
                local_images::forget_names(&old, &self.directory)?;
                self.remove_images_except(pulled)?;
            }
        }
        // An added application takes over the paths at which it expects its data, while a clone does not. If nothing
        // will use those paths, unmount them, and put back the files that this machine had there.
        if new.is_none_or(|new| !new.mode().policy().replaces_original) {
            usual_paths::give_back(&self.directory, OwnFiles::PutBack)?;
        }

        match &stored {
            Some((definition, bytes)) => self.write_files(approval, definition, bytes, store),
            None => self.remove_files(),
        }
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
    fn uninstall(old: &Definition, new: Option<&Definition>) -> io::Result<()> {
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
        // Make tags such as `shop:latest` point to the new images.
        if let Some(new) = &new {
            local_images::move_names(old, new);
        }
        Ok(())
    }

    fn unit_file(&self) -> PathBuf {
        Path::new(UNITS).join(self.unit())
    }

    /// Writes the guard's systemd unit, and starts it without waiting. `config` is the node's configuration file.
    pub fn start_guard(&self, program: &Path, config: &Path) -> Result<(), GuardError> {
        let name = &self.name;
        let program = quoted(program);
        let config = quoted(config);
        // The guard gets this process's `PATH`. `quoted` and `word` escape a value for a unit file.
        let search_path = std::env::var("PATH").unwrap_or_default();
        let environment = word(format!("PATH={search_path}").as_ref());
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
        // If the store cannot be read, it is unknown which images are still needed, so all stay.
        let Some(mut kept) = store.image_references() else { return Ok(()) };
        kept.extend(definition.images().map(|image| image.reference.clone()));
        self.remove_images_except(kept)
    }

    /// Removes this installation's images, except those in `kept` and those that another installation uses, as a clone
    /// does.
    fn remove_images_except(&self, mut kept: BTreeSet<String>) -> Result<(), GuardError> {
        let others = Self::all().into_iter().filter(|other| other.name != self.name);
        for other in others.filter_map(|other| other.definition().ok()) {
            kept.extend(other.images().map(|image| image.reference.clone()));
        }
        local_images::remove_except(&kept, &self.directory)
    }
}

/// Creates the missing directories above `path`, so that only their owner can enter them.
fn create_private_parent(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    DirBuilder::new().recursive(true).mode(0o700).create(parent)
}

/// The regular files and the directories below `directory`, which may be missing.
fn files_in(directory: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut entries = unless_removed(walk(directory))?.unwrap_or_default();
    entries.retain(|(_, metadata)| metadata.is_file() || metadata.is_dir());
    Ok(entries)
}

/// Merges a new version of a Compose project into the user's `editable` directory. Each machine has that at the same
/// path, so that Compose's commands and `app update` work everywhere, and the project outlives its first machine.
///
/// This is a three-way merge of whole files, between the directories `editable`, `old` and `new`. Missing files are
/// created, and files that the user has not edited since `old` get the content of `new`. Returns the *conflicts*, the
/// files that both the user and the new version have changed, and leaves those alone. One of the `earlier_conflicts`
/// stays a conflict until the user's file equals the old or the new version.
fn merge_project(
    editable: &Path,
    old: &Path,
    new: &Path,
    earlier_conflicts: &BTreeSet<PathBuf>,
) -> io::Result<BTreeSet<PathBuf>> {
    // Find the conflicts. `is_same` compares the content of two files, and is false if one is missing.
    let entries = files_in(new)?;
    let is_conflict = |relative: &Path| {
        let user_file = editable.join(relative);
        let old_file = old.join(relative);
        let new_file = new.join(relative);
        let is_edited = user_file.symlink_metadata().is_ok()
            && !is_same(&user_file, &new_file)
            && !is_same(&user_file, &old_file);
        is_edited && (earlier_conflicts.contains(relative) || !is_same(&old_file, &new_file))
    };
    let files =
        entries.iter().filter(|(_, metadata)| metadata.is_file()).map(|(relative, _)| relative);
    let conflicts: BTreeSet<_> = files.filter(|relative| is_conflict(relative)).cloned().collect();
    // A conflict at the first installation suggests that the directory belongs to another project, so nothing is
    // written.
    if !conflicts.is_empty() && !old.exists() {
        return Ok(conflicts);
    }

    // On the first machine, the parents' modes may be all that keeps other users from the project's secrets.
    create_private_parent(editable)?;
    // A symbolic link in the user's directory must not lead a write out of it.
    let real_editable = resolve(editable).unwrap_or_default();
    let is_inside = |path: &Path| {
        path.parent().and_then(resolve).is_some_and(|parent| parent.starts_with(&real_editable))
    };
    for (relative, metadata) in &entries {
        let user_path = litefs_py_guard::tree::join(editable, relative);
        let is_missing = user_path.symlink_metadata().is_err();
        let is_unedited_and_outdated = || {
            is_same(&user_path, &old.join(relative)) && !is_same(&user_path, &new.join(relative))
        };
        if metadata.is_dir() && is_missing {
            fs::create_dir(&user_path)?;
            copy_attributes(metadata, &user_path)?;
        } else if metadata.is_file()
            && is_inside(&user_path)
            && (is_missing || is_unedited_and_outdated())
        {
            unless_removed(fs::remove_file(&user_path))?;
            fs::copy(new.join(relative), &user_path)?;
            copy_attributes(metadata, &user_path)?;
        }
    }
    Ok(conflicts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_version_arrives_except_where_the_user_has_edited() {
        let top = tempfile::tempdir().unwrap();
        let [editable, first, second] =
            ["home/shop", "first", "second"].map(|name| top.path().join(name));
        for (version, texts) in [(&first, ["1", "1", "1"]), (&second, ["2", "2", "1"])] {
            fs::create_dir(version).unwrap();
            for (name, text) in ["updated", "both", "edited"].iter().zip(texts) {
                fs::write(version.join(name), text).unwrap();
            }
        }
        assert!(merge_project(&editable, "/none".as_ref(), &first, &[].into()).unwrap().is_empty());
        for name in ["both", "edited"] {
            fs::write(editable.join(name), "mine").unwrap();
        }
        let conflicts = merge_project(&editable, &first, &second, &[].into()).unwrap();
        assert_eq!(conflicts, ["both".into()].into());
        let texts = ["updated", "both", "edited"]
            .map(|name| fs::read_to_string(editable.join(name)).unwrap());
        assert_eq!(texts, ["2", "mine", "mine"]);
        assert_eq!(merge_project(&editable, &second, &second, &conflicts).unwrap(), conflicts);
        let frozen = ["updated", "edited"].map(PathBuf::from).into();
        let changed = litefs_py_guard::compose::frozen::first_changed(&frozen, &editable, &second);
        assert_eq!(changed, Some(&"edited".into()));
    }
}
