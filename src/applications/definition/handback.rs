//! Implements `app remove --copy-to DIR`, which hands an application back to this machine, to run without the cluster.
//!
//! The application's *places*, the directories and files that the cluster has kept on the replicated mount, are copied
//! into `DIR`, the *destination*. [`Handback::plan`] checks the destination, and [`Handback::copy`] does the rest while
//! the application is stopped:
//!
//! - A service or a command also gets the data at the *usual paths* where it expects them, such as `/var/lib/gitea`. In
//!   a [`Place`], that path is the field `original`. The machine's outdated files there are renamed.
//! - A Compose project gets its stored files unpacked in the destination, and an override file that mounts the copied
//!   data. The user is told the `docker compose up` command that starts it.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::mirror::{Progress, copy_all};
use super::{Definition, Installation, ProjectCopy, Store};
use litefs_py_guard::compose::config::{Config, Text, Volume};
use litefs_py_guard::compose::{Invocation, Layout, Model, PROJECT_DIRECTORY, override_link};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::owners;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::Place;
use litefs_py_guard::settings::Settings;
use litefs_py_guard::tool::{self, shell_word};
use litefs_py_guard::tree::{join, remove_all, remove_tree};
use litefs_py_guard::usual_paths::{self, OwnFiles, free_name_beside};

/// The destination has this file while the copy is incomplete. It allows a repeated command to empty the destination.
const MARKER: &str = "litefs-py-app-remove-is-incomplete";

/// The subdirectory of the destination that gets the volumes of a project.
const VOLUMES_DIRECTORY: &str = "replicated";

/// The plan for copying an application out of the cluster.
pub struct Handback {
    settings: Settings,
    /// The application's command, units or Compose project, with its places.
    payload: Payload,
    destination: PathBuf,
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

/// The `docker compose up` command for an invocation, to be run in `directory`. With `names_files`, it lists the Compose
/// files, and otherwise Compose finds them by itself.
fn up_command(directory: &Path, invocation: &Invocation, names_files: bool) -> String {
    let word = |file: &PathBuf| shell_word(file.strip_prefix(directory).unwrap_or(file));
    let named_files = if names_files { &invocation.files[..] } else { &[] };
    let files = named_files.iter().map(|file| format!(" --file {}", word(file)));
    let env_files = invocation.env_files.iter().map(|file| format!(" --env-file {}", word(file)));
    let profiles = invocation
        .profiles
        .iter()
        .map(|profile| format!(" --profile {}", shell_word(profile.as_ref())));
    let options: String = files.chain(env_files).chain(profiles).collect();
    format!("cd {} && docker compose{options} up --detach", shell_word(directory))
}

impl Handback {
    /// Checks that `directory` can take the copy, and changes nothing. `settings` are those with which this machine
    /// supervises the application.
    pub async fn plan(settings: Settings, directory: PathBuf) -> Result<Self, GuardError> {
        let is_empty = match fs::read_dir(&directory) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        let payload = Payload::resolve(&settings).await?;
        let mut usual_paths = payload.places.iter().filter_map(|place| place.original.as_ref());
        // Only a clone has an origin.
        if settings.mode.origin().is_some() {
            let why = format!(
                "a clone cannot be handed back; copy {} instead",
                settings.data().display()
            );
            return Err(GuardError::Usage(why));
        }
        let why = if directory.starts_with(&settings.mount) {
            "it is on the mount"
        } else if usual_paths.any(|path| directory.starts_with(path)) {
            "it is in a directory of the application"
        } else if !is_empty && !directory.join(MARKER).exists() {
            "it is not an empty directory"
        } else {
            return Ok(Self { settings, payload, destination: directory });
        };
        Err(GuardError::Input(format!("--copy-to {}: {why}; choose another", directory.display())))
    }

    /// The places whose usual paths get the present data, each with that path. A Compose project has none.
    pub fn replaced(&self) -> impl Iterator<Item = (&Place, &PathBuf)> {
        let places = if self.payload.project().is_none() { &self.payload.places[..] } else { &[] };
        places.iter().filter_map(|place| Some((place, place.original.as_ref()?)))
    }

    /// Makes the copy. Returns the shell command that starts the plain installation, or `None` if the application is a
    /// command.
    pub fn copy(
        &self,
        definition: &Definition,
        store: &Store,
        progress: Progress<'_>,
    ) -> Result<Option<String>, GuardError> {
        // Mark the destination as incomplete, and remove what an interrupted attempt has left there.
        let directory = &self.destination;
        let cannot_write = failed("write to", directory);
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(&cannot_write)?;
        fs::write(directory.join(MARKER), "").map_err(&cannot_write)?;
        for entry in fs::read_dir(directory).map_err(&cannot_write)?.flatten() {
            if entry.file_name() != MARKER && fs::remove_file(entry.path()).is_err() {
                remove_tree(&entry.path())?;
            }
        }
        // Only a Compose project has a `plan`, which is its configuration and a list of its replicated and local
        // volumes.
        let command = match (&definition.project, &self.payload.plan) {
            (Some(project), Some(plan)) => Some(self.copy_project(project, plan, store, progress)?),
            _ => self.copy_places(progress)?,
        };
        fs::remove_file(directory.join(MARKER)).map_err(cannot_write)?;
        Ok(command)
    }

    /// Copies the data of a service or a command to the destination and to the usual paths. Returns the command that
    /// enables and starts the service, or `None` if the application is a command.
    fn copy_places(&self, progress: Progress<'_>) -> Result<Option<String>, GuardError> {
        let data = self.settings.data();
        // If the owners' names were recorded, give the files the uids and gids that these names have on this machine.
        if let Some(observed) = self.payload.observation_with_owners() {
            owners::adopt(&data, observed, &[]).map_err(failed("change the owners in", &data))?;
        }
        copy_all(&self.settings.name, &data, &self.destination, progress)?;
        // Unmount what the cluster has mounted at the usual paths. The files that it once renamed keep their new names.
        if let Some(installation) = &self.payload.installation {
            usual_paths::give_back(installation, OwnFiles::LeaveAside)?;
        }
        for (place, usual_path) in self.replaced() {
            // Free the usual path. An empty file or directory is removed, and anything else is renamed.
            let is_empty_file = usual_path
                .metadata()
                .is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0);
            if is_empty_file {
                remove_all(usual_path).map_err(failed("remove", usual_path))?;
            } else if usual_path.exists() && fs::remove_dir(usual_path).is_err() {
                fs::rename(usual_path, free_name_beside(usual_path))
                    .map_err(failed("rename", usual_path))?;
            }
            let copy = self.destination.join(&place.directory);
            if copy.exists() {
                copy_all(&place.label, &copy, usual_path, progress)?;
                // Without recorded owners, the files go to the units' user. The call takes where the files are, and
                // where the units see them, which is the same here.
                if let Some(units) = self.payload.units()
                    && self.payload.observation_with_owners().is_none()
                {
                    units
                        .chown_to_service_user(usual_path, usual_path)
                        .map_err(failed("change the owner of", usual_path))?;
                }
            }
        }
        let Some(units) = self.payload.units() else { return Ok(None) };
        let command = units.enabling_command().map_err(GuardError::system("ask systemd"))?;
        Ok(Some(command))
    }

    /// Unpacks a Compose project, copies its data beside it, and returns the command that starts it.
    fn copy_project(
        &self,
        project: &ProjectCopy,
        (model, layout): &(Model, Layout),
        store: &Store,
        progress: Progress<'_>,
    ) -> Result<String, GuardError> {
        let directory = &self.destination;
        store.unpack(project, directory)?;

        // Copy the data. What came from the project's own directory, such as `./data`, goes back to that relative path.
        let target_of = |place: &Place| match place.directory.strip_prefix(PROJECT_DIRECTORY) {
            Ok(relative) => join(directory, relative),
            Err(_) => directory.join(VOLUMES_DIRECTORY).join(&place.directory),
        };
        for place in &self.payload.places {
            let target: PathBuf = target_of(place);
            let source = self.settings.data().join(&place.directory);
            if source.exists() {
                // Empty the target. If the whole project directory is replicated, it has the files that were just
                // unpacked.
                let entries = fs::read_dir(&target).into_iter().flatten().flatten();
                for entry in entries.filter(|entry| entry.file_name() != MARKER) {
                    remove_all(&entry.path()).map_err(failed("remove", &entry.path()))?;
                }
                copy_all(&place.directory.to_string_lossy(), &source, &target, progress)?;
            } else {
                fs::create_dir_all(&target).map_err(failed("create", &target))?;
            }
        }

        // The data belong to the versions of the images that the cluster has run, so the names in the user's Compose
        // file have to mean those. Tagging fails for a name with a digest, which needs no tag.
        for image in &project.images {
            let _ = tool::docker(&["tag", &image.reference, &image.name]);
        }

        // Build an override file that mounts the copied data. It also repeats the unreplicated binds with absolute
        // paths, because a relative path in the user's file may lead elsewhere from the destination.
        let mut overrides = layout.override_file(target_of);
        project.name().clone_into(&mut overrides.name);
        let installed = Installation::new(&self.settings.name).project_directory();
        for (name, entry) in model.config.mounts() {
            let Some(source) = entry.bind_source().filter(|source| layout.local.contains(source))
            else {
                continue;
            };
            let source = source
                .strip_prefix(&installed)
                .map_or(source.clone(), |relative| directory.join(relative));
            let entry = Volume { source: Some(Text::from_path(&source)), ..entry.clone() };
            overrides.services.entry(name.clone()).or_default().volumes.push(entry);
        }
        // The containers keep the host names that were recorded when the application was added.
        for (name, hostname) in
            self.settings.mode.observation().iter().flat_map(|observed| &observed.hostnames)
        {
            overrides.services.entry(name.clone()).or_default().hostname = Some(hostname.clone());
        }
        self.write_compose_files(project, &installed, overrides)
    }

    /// Writes `overrides` to an override file, and returns the `docker compose up` command that uses it. `installed` is
    /// the directory from which the cluster has run the project.
    fn write_compose_files(
        &self,
        project: &ProjectCopy,
        installed: &Path,
        mut overrides: Config,
    ) -> Result<String, GuardError> {
        let directory = &self.destination;
        let write =
            |path: &Path, text: String| fs::write(path, text).map_err(failed("write", path));

        // Call Compose as the user did, but with the files that were unpacked in the destination.
        let in_destination =
            |file: &PathBuf| directory.join(file.strip_prefix(project.directory()).unwrap_or(file));
        let given = project.invocation.clone().unwrap_or_default();
        let mut invocation = Invocation {
            files: project.files.iter().map(in_destination).collect(),
            env_files: given.env_files.iter().map(in_destination).collect(),
            profiles: given.profiles,
            left_out: given.left_out,
            name: None,
        };
        // A path such as `compose.override.yaml`, which Compose loads by itself, so that the command needs no `--file`.
        let mut default_override_path =
            if let [only] = &invocation.files[..] { override_link(only) } else { None };

        if let Ok(printed) = tool::output(invocation.command().args(["config", "--format=json"])) {
            remove_redundant_binds(
                &mut overrides,
                &serde_json::from_str(&printed).unwrap_or_default(),
            );
        } else {
            // Compose cannot read the user's files, as when they refer to files that were not stored. Use the resolved
            // configuration that the cluster has run instead, with its paths changed to the destination.
            let text = format!("{:#}", project.model).replace(
                Text::from_path(installed).escaped(),
                Text::from_path(directory).escaped(),
            );
            let resolved = directory.join("compose.resolved.yaml");
            write(&resolved, text)?;
            invocation = Invocation::from_files(vec![resolved], Vec::new());
            default_override_path = None;
        }

        let names_files = default_override_path.is_none();
        let override_path =
            default_override_path.unwrap_or_else(|| directory.join("compose.replicated.yaml"));
        // If the project's directory is replicated as a whole, the copy has a symbolic link here, to the override of the
        // cluster's supervisor. Writing must not follow it.
        let _ = fs::remove_file(&override_path);
        write(&override_path, serde_json::to_string_pretty(&overrides).unwrap_or_default() + "\n")?;
        invocation.files.push(override_path);
        Ok(up_command(directory, &invocation, names_files))
    }
}
