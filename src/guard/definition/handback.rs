//! Turns a defined application back into a plain installation on this machine. It has to be stopped.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::capture::ProjectCopy;
use super::copying::{Progress, copy_directory};
use super::{Definition, Installation, Store, failed, remove_tree};
use crate::compose::{
    Layout, Model, PROJECT_DIRECTORY, bind_source, compose, escape, items, override_link, push,
};
use crate::error::GuardError;
use crate::payload::Payload;
use crate::places::Place;
use crate::settings::Settings;
use crate::systemd::Units;
use crate::tool;

/// While the copy is incomplete, the directory has this file, and a repetition may empty it.
const MARKER: &str = "litefs-py-app-remove-is-incomplete";

/// The volumes of a project go to this directory in it.
const VOLUMES_DIRECTORY: &str = "replicated";

/// The files that a machine had before the application was added get this suffix.
const OLD_SUFFIX: &str = ".before-litefs-py";

pub struct Handback {
    settings: Settings,
    payload: Payload,
    directory: PathBuf,
}

/// One word for a shell.
pub fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|one| one.is_ascii_alphanumeric() || "/._-".contains(one));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

/// Removes the binds from an override that the model has anyway, so that the user's own file stays in charge of them.
fn keep_differences(file: &mut Value, model: &Value) {
    for (name, service) in file["services"].as_object_mut().into_iter().flatten() {
        let is_same = |entry: &Value| {
            let mut own = items(&model["services"][name]["volumes"]);
            own.any(|it| {
                it["target"] == entry["target"]
                    && bind_source(it).is_some()
                    && bind_source(it) == bind_source(entry)
            })
        };
        if let Some(entries) = service["volumes"].as_array_mut() {
            entries.retain(|entry| !is_same(entry));
        }
    }
}

impl Handback {
    /// Changes nothing. `settings` are those of the application's guard on this machine.
    pub async fn plan(settings: Settings, directory: PathBuf) -> Result<Self, GuardError> {
        let is_empty = match fs::read_dir(&directory) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        };
        let payload = Payload::resolve(&settings).await?;
        let mut replaced = payload.places.iter().filter_map(|place| place.original.as_ref());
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

    /// The directories of the machine that get the present data, each with the new name of the old one.
    pub fn replaced(&self) -> Vec<(&Place, &PathBuf, PathBuf)> {
        let places = self.payload.places.iter().filter(|_| self.payload.project().is_none());
        let old = |path: &Path| {
            let first = format!("{}{OLD_SUFFIX}", path.display());
            let later = (2..u32::MAX).map(|number| format!("{first}.{number}"));
            let mut names = std::iter::once(first.clone()).chain(later).map(PathBuf::from);
            names.find(|name| name.symlink_metadata().is_err()).unwrap_or_default()
        };
        places.filter_map(|it| it.original.as_ref().map(|path| (it, path, old(path)))).collect()
    }

    /// Returns the command that starts the plain installation, if there is one.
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

    fn copy_places(&self, progress: Progress<'_>) -> Result<Option<String>, GuardError> {
        copy_directory(&self.settings.data(), &self.directory, &self.settings.name, progress)?;
        for (place, original, old) in self.replaced() {
            let copy = self.directory.join(&place.directory);
            if original.exists() {
                fs::rename(original, &old).map_err(failed("rename", original))?;
            }
            if copy.exists() {
                copy_directory(&copy, original, &place.label, progress)?;
                let given = self
                    .payload
                    .units()
                    .iter()
                    .try_for_each(|units| units.give(original, original));
                given.map_err(failed("change the owner of", original))?;
            }
        }
        let command = self.payload.units().map(Units::enabling_command).transpose();
        command.map_err(GuardError::system("ask systemd"))
    }

    fn copy_project(
        &self,
        project: &ProjectCopy,
        (model, layout): &(Model, Layout),
        store: &Store,
        progress: Progress<'_>,
    ) -> Result<String, GuardError> {
        let directory = &self.directory;
        project.unpack(store, directory)?;
        let target_of = |place: &Place| match place.directory.strip_prefix(PROJECT_DIRECTORY) {
            Ok(within) => directory.join(within).components().collect(),
            Err(_) => directory.join(VOLUMES_DIRECTORY).join(&place.directory),
        };
        for place in &self.payload.places {
            let target: PathBuf = target_of(place);
            let source = self.settings.data().join(&place.directory);
            fs::create_dir_all(&target).map_err(failed("create", &target))?;
            if source.exists() {
                copy_directory(&source, &target, &place.directory.to_string_lossy(), progress)?;
            }
        }
        for image in &project.images {
            // The data belongs to these versions. It fails for a name that has a digest, which needs no tag.
            let _ = tool::docker(&["tag", &image.reference, &image.name]);
        }
        // The user's file may name any path absolutely, or relative to the directory where it was.
        let mut volumes = layout.override_file(target_of);
        volumes["name"] = project.name().into();
        let installed = Installation::new(&self.settings.name).project_directory();
        for (name, service) in model.services() {
            for entry in items(&service["volumes"]) {
                let Some(source) = bind_source(entry).filter(|it| layout.local.contains(it)) else {
                    continue;
                };
                let source =
                    source.strip_prefix(&installed).map_or(source.clone(), |it| directory.join(it));
                let mut entry = entry.clone();
                entry["source"] = escape(&source).into();
                push(&mut volumes["services"][name]["volumes"], entry);
            }
        }
        self.write_compose_files(project, &installed, volumes)
    }

    fn write_compose_files(
        &self,
        project: &ProjectCopy,
        installed: &Path,
        mut volumes: Value,
    ) -> Result<String, GuardError> {
        let directory = &self.directory;
        let write =
            |path: &Path, text: String| fs::write(path, text).map_err(failed("write", path));
        let first_home = project.files.first().and_then(|file| file.parent()).unwrap_or(directory);
        let moved = |file: &PathBuf| directory.join(file.strip_prefix(first_home).unwrap_or(file));
        let mut files: Vec<_> = project.files.iter().map(moved).collect();
        let mut automatic = if let [only] = &files[..] { override_link(only) } else { None };
        if let Ok(printed) = tool::output(compose(&files).args(["config", "--format=json"])) {
            keep_differences(&mut volumes, &serde_json::from_str(&printed).unwrap_or_default());
        } else {
            // The user's files need others that the definition does not have.
            let text =
                format!("{:#}", project.model).replace(&escape(installed), &escape(directory));
            (files, automatic) = (vec![directory.join("compose.resolved.yaml")], None);
            write(&files[0], text)?;
        }
        let own = automatic.clone().unwrap_or_else(|| directory.join("compose.replicated.yaml"));
        // The copy of a project that is replicated as a whole has the guard's link here.
        let _ = fs::remove_file(&own);
        write(&own, format!("{volumes:#}\n"))?;
        files.push(own);
        let named = files.iter().filter(|_| automatic.is_none());
        let options = named.map(|file| {
            format!(" --file {}", shell_word(file.strip_prefix(directory).unwrap_or(file)))
        });
        Ok(format!(
            "cd {} && docker compose{} up --detach",
            shell_word(directory),
            options.collect::<Vec<_>>().concat()
        ))
    }
}
