//! Installs an application on this machine, updates it, and removes it again.
//!
//! A *definition* describes how to run an application, and is kept in the [`Store`] on the replicated mount. An
//! *approval* is the cluster's record of the one definition that root allows all machines to run. Each machine follows
//! the approval with an [`Installation`]: a local directory with a verified copy of the definition and of its Compose
//! project, the container images, and a systemd service for the *guard*, the process that supervises the application.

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
use litefs_py_guard::observation::Observed;
use litefs_py_guard::paths::{guard_directory, resolve};
use litefs_py_guard::systemd::{Unit, Units, quoted, systemctl, word, write_unit_file};
use litefs_py_guard::tree::{remove_tree, unless_removed, walk};
use litefs_py_guard::usual_paths::{self, OwnFiles, UsualPaths};
use litefs_py_guard::{app_version, isolation};

/// A machine runs the defined applications while this service does.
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

    /// The path for a local copy of the data from before this release. The copy exists if the release was made here
    /// without a backup, and has not proven to work.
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

    /// While an addition can be taken back, this file lists the original containers that it has kept.
    pub(super) fn kept_containers_file(&self) -> PathBuf {
        self.undo_directory().with_added_extension(KEPT_CONTAINERS_EXTENSION)
    }

    /// This file exists while the last `app update` on this machine has neither succeeded nor left its release in effect.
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
        let state = || {
            path.parent()
                .iter()
                .try_for_each(|it| DirBuilder::new().recursive(true).mode(0o700).create(it))?;
            app_version::write(&path, version)
        };
        state().map_err(failed("write", &path))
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

    /// Mounts covers over the paths at which the application expects its data, so that any access fails, unless it is
    /// running here. Otherwise a backup tool on this machine would save outdated files.
    pub fn cover(&self) -> Result<(), GuardError> {
        let cannot_cover = failed("cover the paths of", self.name.as_ref());
        let paths = UsualPaths::load(&self.directory).map_err(&cannot_cover)?;
        paths.cover().map_err(cannot_cover)
    }

    /// Uncovers the paths of a service, because its package's scripts expect them.
    pub fn lift_covers(&self) {
        let Ok(paths) = UsualPaths::load(&self.directory) else { return };
        let Ok(definition) = self.definition() else { return };
        if units_of(&definition).is_some() {
            paths.lift_covers();
        }
    }

    /// Creates the user's editable directory of the Compose project from the installed copy, if this machine lacks it.
    pub fn offer_project(&self) -> Result<(), GuardError> {
        let Some(project) =
            self.definition()?.project.filter(|project| !project.directory().exists())
        else {
            return Ok(());
        };
        let offered = merge_project(
            project.directory(),
            Path::new(""),
            &self.project_directory(),
            &BTreeSet::new(),
        );
        offered.map(drop).map_err(failed("write to", project.directory()))
    }

    /// Replaces the guard's copy of the Compose project, and merges the changes into the user's editable directory.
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
            let refreshed = merge_project(project.directory(), &copy, &new, &self.conflicts());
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
            for (relative, _) in
                walk(&copy)?.iter().filter(|(_, metadata)| metadata.is_file() || metadata.is_dir())
            {
                fs::File::open(copy.join(relative))?.sync_all()?;
            }
            Ok(())
        };
        install().map_err(failed("write to", &self.directory))
    }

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
                // Images that were pulled from a registry stay on the machine, for the user.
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

    /// Writes the guard's systemd unit, and starts it without waiting. `config` is the node's configuration file.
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

/// The regular files and the directories below `directory`, which may be missing.
fn files_in(directory: &Path) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let mut entries = unless_removed(walk(directory))?.unwrap_or_default();
    entries.retain(|(_, metadata)| metadata.is_file() || metadata.is_dir());
    Ok(entries)
}

/// Merges a new version of a Compose project into the user's `editable` directory. Each machine has that at the same
/// path, so that Compose's commands and `app update` work everywhere, and the project outlives its first machine.
///
/// Missing files are created, and files that are as in the `last` version get the content of the `new` one. Returns the
/// conflicts, which are the files that the user has changed too, and leaves those alone. `known` has the earlier
/// conflicts.
fn merge_project(
    editable: &Path,
    last: &Path,
    new: &Path,
    known: &BTreeSet<PathBuf>,
) -> io::Result<BTreeSet<PathBuf>> {
    let entries = files_in(new)?;
    let is_conflict = |relative: &Path| {
        let own = editable.join(relative);
        let last = last.join(relative);
        let new = new.join(relative);
        own.symlink_metadata().is_ok()
            && !is_same(&own, &new)
            && !is_same(&own, &last)
            && (known.contains(relative) || !is_same(&last, &new))
    };
    let files =
        entries.iter().filter(|(_, metadata)| metadata.is_file()).map(|(relative, _)| relative);
    let conflicts: BTreeSet<_> = files.filter(|relative| is_conflict(relative)).cloned().collect();
    // Without a last version, the directory may belong to another project.
    if !conflicts.is_empty() && !last.exists() {
        return Ok(conflicts);
    }
    // On the first machine, the parents' modes may be all that keeps other users from the project's secrets.
    editable
        .parent()
        .iter()
        .try_for_each(|parent| DirBuilder::new().recursive(true).mode(0o700).create(parent))?;
    let real = resolve(editable).unwrap_or_default();
    let is_inside = |path: &Path| {
        path.parent().and_then(resolve).is_some_and(|parent| parent.starts_with(&real))
    };
    for (relative, metadata) in &entries {
        let own = litefs_py_guard::tree::join(editable, relative);
        let is_missing = own.symlink_metadata().is_err();
        if metadata.is_dir() && is_missing {
            fs::create_dir(&own)?;
            copy_attributes(metadata, &own)?;
        } else if metadata.is_file()
            && is_inside(&own)
            && (is_missing
                || (is_same(&own, &last.join(relative)) && !is_same(&own, &new.join(relative))))
        {
            unless_removed(fs::remove_file(&own))?;
            fs::copy(new.join(relative), &own)?;
            copy_attributes(metadata, &own)?;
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
