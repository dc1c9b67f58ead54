//! Implements `app remove --copy-to DIR`, which hands an application back to this machine, to run without the cluster.
//!
//! The application's *places*, the directories and files that the cluster has kept on the replicated mount, are copied
//! into `DIR`. A service or a command also gets them at their *usual paths*, such as `/var/lib/gitea`, and the
//! machine's old files there are renamed. A Compose project gets its stored files, and an override file that mounts the
//! copied data.
//!
//! The application has to be stopped during the copy.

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
    /// The destination.
    directory: PathBuf,
}

/// Removes the binds from an override that the model has anyway, so that the user's own file stays in charge of them.
fn keep_differences(file: &mut Config, model: &Config) {
    for (name, service) in &mut file.services {
        let is_same = |entry: &Volume| {
            let mut own = model.services.get(name).into_iter().flat_map(|it| &it.volumes);
            own.any(|it| {
                it.target == entry.target
                    && it.bind_source().is_some()
                    && it.bind_source() == entry.bind_source()
            })
        };
        service.volumes.retain(|entry| !is_same(entry));
    }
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
        let mut replaced = payload.places.iter().filter_map(|place| place.original.as_ref());
        if settings.mode.origin().is_some() {
            let why = format!(
                "a clone cannot be handed back; copy {} instead",
                settings.data().display()
            );
            return Err(GuardError::Usage(why));
        }
        let why = if directory.starts_with(&settings.mount) {
            "it is on the mount"
        } else if replaced.any(|original| directory.starts_with(original)) {
            "it is in a directory of the application"
        } else if !is_empty && !directory.join(MARKER).exists() {
            "it is not an empty directory"
        } else {
            return Ok(Self { settings, payload, directory });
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
        let directory = &self.directory;
        let cannot_write = failed("write to", directory);
        DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(&cannot_write)?;
        fs::write(directory.join(MARKER), "").map_err(&cannot_write)?;
        for entry in fs::read_dir(directory).map_err(&cannot_write)?.flatten() {
            if entry.file_name() != MARKER && fs::remove_file(entry.path()).is_err() {
                remove_tree(&entry.path())?;
            }
        }
        let command = match (&definition.project, &self.payload.plan) {
            (Some(project), Some(plan)) => Some(self.copy_project(project, plan, store, progress)?),
            _ => self.copy_places(progress)?,
        };
        fs::remove_file(directory.join(MARKER)).map_err(cannot_write)?;
        Ok(command)
    }

    /// Copies the data of a service or a command to the destination and to the usual paths.
    fn copy_places(&self, progress: Progress<'_>) -> Result<Option<String>, GuardError> {
        let data = self.settings.data();
        if let Some(observed) = self.payload.with_owners() {
            owners::adopt(&data, observed, &[]).map_err(failed("change the owners in", &data))?;
        }
        copy_all(&self.settings.name, &data, &self.directory, progress)?;
        if let Some(installation) = &self.payload.installation {
            usual_paths::give_back(installation, OwnFiles::LeaveAside)?;
        }
        for (place, original) in self.replaced() {
            let copy = self.directory.join(&place.directory);
            let is_empty =
                original.metadata().is_ok_and(|found| found.is_file() && found.len() == 0);
            if is_empty {
                remove_all(original).map_err(failed("remove", original))?;
            } else if original.exists() && fs::remove_dir(original).is_err() {
                fs::rename(original, free_name_beside(original))
                    .map_err(failed("rename", original))?;
            }
            if copy.exists() {
                copy_all(&place.label, &copy, original, progress)?;
                if let Some(units) = self.payload.units()
                    && self.payload.with_owners().is_none()
                {
                    units
                        .give(original, original)
                        .map_err(failed("change the owner of", original))?;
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
        let directory = &self.directory;
        store.unpack(project, directory)?;
        let target_of = |place: &Place| match place.directory.strip_prefix(PROJECT_DIRECTORY) {
            Ok(within) => join(directory, within),
            Err(_) => directory.join(VOLUMES_DIRECTORY).join(&place.directory),
        };
        for place in &self.payload.places {
            let target: PathBuf = target_of(place);
            let source = self.settings.data().join(&place.directory);
            if source.exists() {
                // If the whole project directory is replicated, some of the same files have just been unpacked.
                for entry in fs::read_dir(&target)
                    .into_iter()
                    .flatten()
                    .flatten()
                    .filter(|it| it.file_name() != MARKER)
                {
                    remove_all(&entry.path()).map_err(failed("remove", &entry.path()))?;
                }
                copy_all(&place.directory.to_string_lossy(), &source, &target, progress)?;
            } else {
                fs::create_dir_all(&target).map_err(failed("create", &target))?;
            }
        }
        for image in &project.images {
            // The data belong to these versions of the images. Tagging fails for a name with a digest, which needs no
            // tag.
            let _ = tool::docker(&["tag", &image.reference, &image.name]);
        }
        // The user's file may name any path absolutely, or relative to the directory where it was.
        let mut volumes = layout.override_file(target_of);
        project.name().clone_into(&mut volumes.name);
        let installed = Installation::new(&self.settings.name).project_directory();
        for (name, entry) in model.config.mounts() {
            let Some(source) = entry.bind_source().filter(|it| layout.local.contains(it)) else {
                continue;
            };
            let source =
                source.strip_prefix(&installed).map_or(source.clone(), |it| directory.join(it));
            let entry = Volume { source: Some(Text::from_path(&source)), ..entry.clone() };
            volumes.services.entry(name.clone()).or_default().volumes.push(entry);
        }
        for (name, hostname) in self.settings.mode.observation().iter().flat_map(|it| &it.hostnames)
        {
            volumes.services.entry(name.clone()).or_default().hostname = Some(hostname.clone());
        }
        self.write_compose_files(project, &installed, volumes)
    }

    /// Writes `volumes` as an override file, and returns the `docker compose up` command that uses it. `installed` is the
    /// directory from which the cluster has run the project.
    fn write_compose_files(
        &self,
        project: &ProjectCopy,
        installed: &Path,
        mut volumes: Config,
    ) -> Result<String, GuardError> {
        let directory = &self.directory;
        let write =
            |path: &Path, text: String| fs::write(path, text).map_err(failed("write", path));
        let moved =
            |file: &PathBuf| directory.join(file.strip_prefix(project.directory()).unwrap_or(file));
        let given = project.invocation.clone().unwrap_or_default();
        let mut invocation = Invocation {
            files: project.files.iter().map(moved).collect(),
            env_files: given.env_files.iter().map(moved).collect(),
            profiles: given.profiles,
            left_out: given.left_out,
            name: None,
        };
        // Compose finds an override with this name by itself, so that the command needs no `--file`.
        let mut automatic =
            if let [only] = &invocation.files[..] { override_link(only) } else { None };
        if let Ok(printed) = tool::output(invocation.command().args(["config", "--format=json"])) {
            keep_differences(&mut volumes, &serde_json::from_str(&printed).unwrap_or_default());
        } else {
            // The user's files need others that the definition does not have.
            let text = format!("{:#}", project.model).replace(
                Text::from_path(installed).escaped(),
                Text::from_path(directory).escaped(),
            );
            let resolved = directory.join("compose.resolved.yaml");
            write(&resolved, text)?;
            invocation = Invocation::from_files(vec![resolved], Vec::new());
            automatic = None;
        }
        let own = automatic.clone().unwrap_or_else(|| directory.join("compose.replicated.yaml"));
        // If the project is replicated as a whole, the copy has the supervisor's symbolic link here.
        let _ = fs::remove_file(&own);
        write(&own, serde_json::to_string_pretty(&volumes).unwrap_or_default() + "\n")?;
        invocation.files.push(own);
        let word = |file: &PathBuf| shell_word(file.strip_prefix(directory).unwrap_or(file));
        let named_files = if automatic.is_none() { &invocation.files[..] } else { &[] };
        let files = named_files.iter().map(|file| format!(" --file {}", word(file)));
        let env_files =
            invocation.env_files.iter().map(|file| format!(" --env-file {}", word(file)));
        let profiles = invocation
            .profiles
            .iter()
            .map(|profile| format!(" --profile {}", shell_word(profile.as_ref())));
        let options: String = files.chain(env_files).chain(profiles).collect();
        Ok(format!("cd {} && docker compose{options} up --detach", shell_word(directory)))
    }
}
