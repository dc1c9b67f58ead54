//! Sets up a Compose project that leaves the cluster (`app remove --copy-to DIR`) to run from `DIR`, the *destination*.
//!
//! The cluster has run the project from the *installed* directory, a copy of the user's files, and has kept its data
//! directories and volumes, the *places*, on the replicated mount. The destination gets all of that:
//!
//! | What | Comes from | Example in the destination |
//! |---|---|---|
//! | The user's files | the archive from which they were installed | `compose.yaml`, `nginx.conf` |
//! | A place inside the project | `project/data` on the mount | `data` |
//! | Any other place | `volumes/db` on the mount | `replicated/volumes/db` |
//!
//! The user's Compose files stay unchanged. An *override file*, a further Compose file, makes the containers mount
//! these copies. [`Handback::copy_project`] copies the data and builds the overrides, and
//! [`Handback::write_compose_files`] writes them.
//!
//! A [`Handback`] is the plan for copying one application out of the cluster. It has the `destination`, the `settings`
//! with which the cluster has run the application, and its places in `payload.places`.

use super::{Handback, MARKER as INCOMPLETE_COPY_MARKER};
use std::fs;
use std::path::{Path, PathBuf};

use crate::definition::mirror::{Progress, copy_all};
use crate::definition::{Installation, ProjectCopy, Store};
use litefs_py_guard::compose::config::{Config, Text, Volume};
use litefs_py_guard::compose::{Invocation, Layout, Model, PROJECT_DIRECTORY, override_link};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::places::Place;
use litefs_py_guard::tool::{self, shell_word};
use litefs_py_guard::tree::{join, remove_all};

/// The subdirectory of the destination that gets the volumes of a project.
const VOLUMES_DIRECTORY: &str = "replicated";

impl Handback {
    /// Fills the destination, and returns the command that starts the project there. `project` is what the cluster has
    /// recorded of the user's files and images, and `store` has the archive of those files. `model.config` is the
    /// configuration that the cluster has run, and `layout` says which of its mounts are replicated.
    pub(super) fn copy_project(
        &self,
        project: &ProjectCopy,
        model: &Model,
        layout: &Layout,
        store: &Store,
        progress: Progress<'_>,
    ) -> Result<String, GuardError> {
        store.unpack(project, &self.destination)?;
        self.copy_project_places(progress)?;
        tag_images(project);

        let mut overrides = layout.override_file(|place: &Place| self.target_of(place));
        project.name().clone_into(&mut overrides.name);
        let installed = Installation::new(&self.settings.name).project_directory();
        self.add_unreplicated_binds(&mut overrides, &model.config, layout, &installed);
        self.add_hostnames(&mut overrides);
        self.write_compose_files(project, &installed, overrides)
    }

    /// The path of a place's copy.
    fn target_of(&self, place: &Place) -> PathBuf {
        match place.path_on_mount.strip_prefix(PROJECT_DIRECTORY) {
            // Unlike `Path::join`, this adds no trailing slash if `relative` is empty.
            Ok(relative) => join(&self.destination, relative),
            Err(_) => self.destination.join(VOLUMES_DIRECTORY).join(&place.path_on_mount),
        }
    }

    /// Copies each place from the mount to the destination.
    fn copy_project_places(&self, progress: Progress<'_>) -> Result<(), GuardError> {
        for place in &self.payload.places {
            let target = self.target_of(place);
            let source = self.settings.app_directory().join(&place.path_on_mount);
            if source.exists() {
                // If the whole project directory is a place, its copy replaces the files that were just unpacked.
                // The marker, which says that the destination is not complete yet, has to stay.
                let entries = fs::read_dir(&target).into_iter().flatten().flatten();
                for entry in entries.filter(|entry| entry.file_name() != INCOMPLETE_COPY_MARKER) {
                    remove_all(&entry.path()).map_err(failed("remove", &entry.path()))?;
                }
                copy_all(&place.path_on_mount.to_string_lossy(), &source, &target, progress)?;
            } else {
                fs::create_dir_all(&target).map_err(failed("create", &target))?;
            }
        }
        Ok(())
    }

    /// Adds the bind mounts that were not replicated to `overrides`, with absolute paths. The user's file may give them
    /// as relative paths, such as `../certs`, which lead elsewhere once that file is in the destination.
    /// [`remove_redundant_binds`] later drops the binds that the user's file still gets right.
    fn add_unreplicated_binds(
        &self,
        overrides: &mut Config,
        config: &Config,
        layout: &Layout,
        installed: &Path,
    ) {
        let unreplicated = &layout.local;
        for (name, entry) in config.mounts() {
            let Some(source) = entry.bind_source().filter(|source| unreplicated.contains(source))
            else {
                continue;
            };
            let source = source
                .strip_prefix(installed)
                .map_or(source.clone(), |relative| self.destination.join(relative));
            let entry = Volume { source: Some(Text::from_path(&source)), ..entry.clone() };
            overrides.services.entry(name.clone()).or_default().volumes.push(entry);
        }
    }

    /// Lets the containers keep the host names that were recorded when the application was added.
    fn add_hostnames(&self, overrides: &mut Config) {
        let Some(recorded) = self.settings.mode.observation() else { return };
        for (name, hostname) in &recorded.hostnames {
            overrides.services.entry(name.clone()).or_default().hostname = Some(hostname.clone());
        }
    }

    /// Writes `overrides` to an override file, and returns the `docker compose up` command that uses it. There are
    /// three cases:
    ///
    /// 1. Compose cannot read the user's files in the destination. The configuration that the cluster has run takes
    ///    their place, as `compose.resolved.yaml`. The overrides go into `compose.replicated.yaml`.
    /// 2. Compose can read them, but would load no further file by itself. The overrides go into
    ///    `compose.replicated.yaml`. As in case 1, the command lists all files.
    /// 3. Otherwise the overrides go into the file that Compose loads by itself, and the command lists no Compose file.
    fn write_compose_files(
        &self,
        project: &ProjectCopy,
        installed: &Path,
        mut overrides: Config,
    ) -> Result<String, GuardError> {
        let invocation = self.invocation_of_user(project);
        // The override file that Compose would load by itself, such as `compose.override.yaml`. It is `None` if the
        // user has such a file already, has several files, or has one with an unusual name.
        let default_override_path =
            if let [only_file] = &invocation.files[..] { override_link(only_file) } else { None };

        let Ok(printed) = tool::output(invocation.command().args(["config", "--format=json"]))
        else {
            // Compose cannot read the user's files, as when they refer to files that were not stored.
            let resolved = self.write_resolved_file(project, installed)?;
            return self.write_listed_override(resolved, &overrides);
        };
        let user_config = serde_json::from_str(&printed).unwrap_or_default();
        remove_redundant_binds(&mut overrides, &user_config);

        let Some(path) = default_override_path else {
            return self.write_listed_override(invocation, &overrides);
        };
        write_override(&path, &overrides)?;
        Ok(up_command(&self.destination, &invocation, &[]))
    }

    /// Writes an override file that Compose does not find by itself, and returns a command that lists all files.
    fn write_listed_override(
        &self,
        mut invocation: Invocation,
        overrides: &Config,
    ) -> Result<String, GuardError> {
        let path = self.destination.join("compose.replicated.yaml");
        write_override(&path, overrides)?;
        invocation.files.push(path);
        Ok(up_command(&self.destination, &invocation, &invocation.files))
    }

    /// The options with which the user has called Compose, but with the files that were unpacked in the destination.
    fn invocation_of_user(&self, project: &ProjectCopy) -> Invocation {
        // `project.directory()` is the directory from which the user has added the project.
        let in_destination = |file: &PathBuf| {
            self.destination.join(file.strip_prefix(project.directory()).unwrap_or(file))
        };
        let given = project.invocation.clone().unwrap_or_default();
        Invocation {
            files: project.files.iter().map(in_destination).collect(),
            env_files: given.env_files.iter().map(in_destination).collect(),
            profiles: given.profiles,
            left_out: given.left_out,
            name: None,
        }
    }

    /// Writes the configuration that the cluster has run, which `project.model` has as JSON, with its paths changed to
    /// the destination. Returns the options with which Compose reads it.
    fn write_resolved_file(
        &self,
        project: &ProjectCopy,
        installed: &Path,
    ) -> Result<Invocation, GuardError> {
        let text = format!("{:#}", project.model).replace(
            Text::from_path(installed).escaped(),
            Text::from_path(&self.destination).escaped(),
        );
        let resolved = self.destination.join("compose.resolved.yaml");
        write(&resolved, text)?;
        Ok(Invocation::from_files(vec![resolved], Vec::new()))
    }
}

fn write_override(path: &Path, overrides: &Config) -> Result<(), GuardError> {
    // If the project's directory is replicated as a whole, the copy has a symbolic link here, to the override of the
    // cluster's supervisor. Writing must not follow it.
    let _ = fs::remove_file(path);
    write(path, serde_json::to_string_pretty(overrides).unwrap_or_default() + "\n")
}

fn write(path: &Path, text: String) -> Result<(), GuardError> {
    fs::write(path, text).map_err(failed("write", path))
}

/// Makes the names in the user's Compose file mean the images that the cluster has run, because the data belong to those
/// versions. Tagging fails for a name with a digest, which needs no tag.
fn tag_images(project: &ProjectCopy) {
    for image in &project.images {
        let _ = tool::docker(&["tag", &image.reference, &image.name]);
    }
}

/// Removes the bind mounts from `overrides` that the user's own Compose files have anyway, so that later edits of those
/// files take effect.
fn remove_redundant_binds(overrides: &mut Config, user_config: &Config) {
    for (name, service) in &mut overrides.services {
        let is_redundant = |entry: &Volume| {
            let mut user_entries =
                user_config.services.get(name).into_iter().flat_map(|service| &service.volumes);
            user_entries.any(|user_entry| {
                user_entry.target == entry.target
                    && user_entry.bind_source().is_some()
                    && user_entry.bind_source() == entry.bind_source()
            })
        };
        service.volumes.retain(|entry| !is_redundant(entry));
    }
}

/// The `docker compose up` command for an invocation, to be run in `directory`. Without `listed_files`, Compose finds
/// its files by itself.
fn up_command(directory: &Path, invocation: &Invocation, listed_files: &[PathBuf]) -> String {
    let word = |file: &PathBuf| shell_word(file.strip_prefix(directory).unwrap_or(file));
    let files = listed_files.iter().map(|file| format!(" --file {}", word(file)));
    let env_files = invocation.env_files.iter().map(|file| format!(" --env-file {}", word(file)));
    let profiles = invocation
        .profiles
        .iter()
        .map(|profile| format!(" --profile {}", shell_word(profile.as_ref())));
    let options: String = files.chain(env_files).chain(profiles).collect();
    format!("cd {} && docker compose{options} up --detach", shell_word(directory))
}
