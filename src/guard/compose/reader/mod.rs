//! A partial parser of Compose projects that works without Docker.
//!
//! It has two users. `litefs-py seed`, which prepares the machines of a cluster, may run on a computer without Docker.
//! And `litefs-py app add` needs to know which files Compose reads, which Compose itself does not tell.
//!
//! [`read`] follows the Compose specification, in two passes:
//!
//! 1. [`Reader::load`] parses each file, replaces its [`Variables`], and follows `include` and `extends`. It collects
//!    each definition of a service as a [`Part`].
//! 2. [`Reader::add_service`] [`merge`]s the parts of each service into a [`Service`], and checks it.
//!
//! The result is a [`Config`], the typed form of a Compose file. It has only the keys that say what a machine must
//! provide, such as images, volumes, ports and devices. Its strings of the type [`Text`] are kept as a Compose file has
//! them, with `$` doubled (`escaped`), and `plain` undoes that. All functions here block the calling thread.

mod service;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::config::{Config, Service, VolumeKind};
use super::model::{Invocation, Model};
use crate::error::GuardError;
use crate::places::normalize;
use litefs_py_config::parse_documents;
pub use service::{merge, parse_resource};
pub use variables::Variables;

/// Files that include or extend each other more deeply than this are taken to form a cycle.
const DEPTH_MAX: usize = 16;

/// The suffix of a key whose value replaces the earlier values instead of being merged with them. Compose marks that
/// with the YAML tags `!override` and `!reset`, which the parser drops. So before parsing, `ports: !override` is
/// rewritten to `ports!:`, and [`apply_replacing_keys`] acts on the suffix.
const REPLACING_SUFFIX: &str = "!";

/// The result of [`read`].
pub struct Reading {
    /// The merged project, with the options that it was read with.
    pub model: Model,
    /// All files that Compose needs to read the project.
    pub files: BTreeSet<PathBuf>,
    /// The sources of the binds and the secrets that are not named by an absolute path.
    pub relative_paths: BTreeSet<PathBuf>,
}

/// What one document says about a service.
struct Part {
    definition: Value,
    /// The directory that its paths are relative to.
    directory: PathBuf,
}

/// Collects a project, one file after the other. `files` and `relative_paths` become those of the [`Reading`].
#[derive(Default)]
struct Reader {
    variables: Variables,
    files: BTreeSet<PathBuf>,
    relative_paths: BTreeSet<PathBuf>,
    /// The project's name and resources. Its services are added at the end.
    config: Config,
    /// The parts of each service, in the order in which they are merged.
    services: BTreeMap<String, Vec<Part>>,
}

/// The error for a file that Compose would not accept.
fn refuse(file: &Path, why: impl std::fmt::Display) -> GuardError {
    GuardError::Input(format!("{}: {why}", file.display()))
}

fn read_text(file: &Path) -> Result<String, GuardError> {
    let bytes = std::fs::read(file).map_err(|error| refuse(file, error))?;
    litefs_py_base::text::decode(&bytes).map_err(|error| refuse(file, error))
}

/// Carries out the keys of a service's `definition` that have [`REPLACING_SUFFIX`]. Each is removed from the service's
/// `earlier_parts`. Its new value, if it has one, is stored in `definition` under the key without the suffix.
fn apply_replacing_keys(definition: &mut Value, earlier_parts: &mut [Part]) {
    let keys: Vec<String> =
        definition.as_object().into_iter().flatten().map(|(key, _)| key.clone()).collect();
    for marked_key in &keys {
        let Some(key) = marked_key.strip_suffix(REPLACING_SUFFIX) else { continue };
        for earlier in earlier_parts.iter_mut().filter_map(|part| part.definition.as_object_mut()) {
            earlier.remove(key);
        }
        let new_value = definition[marked_key.as_str()].clone();
        if !new_value.is_null() {
            definition[key] = new_value;
        }
    }
}

impl Reader {
    /// Replaces the variables in all strings of a value. Fails with the name of a required variable that has no value.
    fn interpolate(&mut self, value: &mut Value) -> Result<(), String> {
        match value {
            Value::String(text) => *text = self.variables.replace(text)?,
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.interpolate(item))?,
            Value::Object(map) => map.values_mut().try_for_each(|item| self.interpolate(item))?,
            _ => {}
        }
        Ok(())
    }

    /// Parses the YAML documents of a file, and replaces their variables. `depth` counts the `include`s and `extends`
    /// that have led here.
    fn parse_file(&mut self, file: &Path, depth: usize) -> Result<Vec<Value>, GuardError> {
        if depth > DEPTH_MAX {
            return Err(refuse(file, "it includes or extends itself"));
        }
        self.files.insert(file.to_owned());
        let marked = read_text(file)?
            .replace(": !override", &format!("{REPLACING_SUFFIX}:"))
            .replace(": !reset", &format!("{REPLACING_SUFFIX}:"));
        let mut documents = parse_documents(&marked).map_err(|error| refuse(file, error))?;
        let required =
            |name| refuse(file, format!("the variable {name} is required; put it into .env"));
        documents
            .iter_mut()
            .try_for_each(|document| self.interpolate(document))
            .map_err(required)?;
        Ok(documents)
    }

    /// The parts of a service of a document, beginning with those that it extends.
    fn collect_parts(
        &mut self,
        document: &Value,
        name: &str,
        directory: &Path,
        depth: usize,
    ) -> Result<Vec<Part>, GuardError> {
        let own = &document["services"][name];
        let mut parts = Vec::new();
        // `extends` is the name of a service, or a mapping with `service` and an optional `file`. The depth limit cuts
        // a cycle within one file off silently. For a cycle across files, `parse_file` fails.
        if depth <= DEPTH_MAX
            && let Some(base) = scalar(&own["extends"]).or(scalar(&own["extends"]["service"]))
        {
            if let Some(file) = scalar(&own["extends"]["file"]).map(|file| locate(directory, &file))
            {
                for other in self.parse_file(&file, depth + 1)? {
                    parts.extend(self.collect_parts(
                        &other,
                        &base,
                        file.parent().unwrap_or(directory),
                        depth + 1,
                    )?);
                }
            } else {
                parts = self.collect_parts(document, &base, directory, depth + 1)?;
            }
        }
        parts.push(Part { definition: own.clone(), directory: directory.to_owned() });
        Ok(parts)
    }

    /// Adds a file and those that it includes to the project. Its paths are relative to `directory`.
    fn load(&mut self, file: &Path, directory: &Path, depth: usize) -> Result<(), GuardError> {
        for document in self.parse_file(file, depth)? {
            self.load_includes(&document, directory, depth)?;
            // An included file cannot name the project.
            if depth == 0
                && let Some(name) = scalar(&document["name"])
            {
                self.config.name = name;
            }
            for (name, _) in document["services"].as_object().into_iter().flatten() {
                let new_parts = self.collect_parts(&document, name, directory, depth)?;
                let service_parts = self.services.entry(name.clone()).or_default();
                for mut part in new_parts {
                    apply_replacing_keys(&mut part.definition, service_parts);
                    service_parts.push(part);
                }
            }
            self.add_resources(&document, directory);
        }
        Ok(())
    }

    /// Loads the files under a document's `include`. The `.env` beside each is added to the variables of the whole project.
    fn load_includes(
        &mut self,
        document: &Value,
        directory: &Path,
        depth: usize,
    ) -> Result<(), GuardError> {
        for include in items(&document["include"]) {
            // An entry is a path, or a mapping whose `path` has one or several.
            for path in items(include.get("path").unwrap_or(include)).iter().filter_map(scalar) {
                let included = locate(directory, &path);
                let included_directory = included.parent().unwrap_or(directory);
                self.load_variables(&[], included_directory)?;
                self.load(&included, included_directory, depth + 1)?;
            }
        }
        Ok(())
    }

    /// Adds the volumes, networks, secrets and configs that a document declares. Each replaces an earlier one of its
    /// name.
    fn add_resources(&mut self, document: &Value, directory: &Path) {
        let Config { volumes, networks, secrets, configs, .. } = &mut self.config;
        for (section, resources) in [
            ("volumes", volumes),
            ("networks", networks),
            ("secrets", secrets),
            ("configs", configs),
        ] {
            for (name, declaration) in document[section].as_object().into_iter().flatten() {
                if let Some(file) = scalar(&declaration["file"])
                    && !file.starts_with('/')
                {
                    self.relative_paths.insert(locate(directory, &file));
                }
                resources.insert(name.clone(), parse_resource(declaration, directory));
            }
        }
    }

    /// Loads the variables of `env_files`. Without any, it loads the `.env` in `directory` if that exists.
    fn load_variables(
        &mut self,
        env_files: &[PathBuf],
        directory: &Path,
    ) -> Result<(), GuardError> {
        let default =
            Some(directory.join(".env")).filter(|file| env_files.is_empty() && file.is_file());
        for file in env_files.iter().chain(&default) {
            self.variables.load(&read_text(file)?);
            self.files.insert(file.clone());
        }
        Ok(())
    }

    /// Merges the parts of a service, and adds it unless it belongs only to profiles that are not enabled. Fails with
    /// the reason if Compose would refuse the service.
    fn add_service(
        &mut self,
        name: String,
        parts: &[Part],
        profiles: &BTreeSet<String>,
    ) -> Result<(), String> {
        let mut service = Service::default();
        for Part { definition: part, directory } in parts {
            merge(&mut service, part, directory);
        }
        if !service.profiles.is_empty() && !service.profiles.iter().any(|it| profiles.contains(it))
        {
            return Ok(());
        }
        if service.image.is_none() && service.build.is_none() && service.provider.is_none() {
            return Err(format!("the service {name} has neither image nor build"));
        }
        for part in parts {
            self.note_relative_binds(part);
            self.note_env_and_label_files(&name, part)?;
        }
        // Each named volume has to be declared. An empty name comes from a variable that is not set.
        let named = service.volumes.iter().filter(|entry| entry.kind == VolumeKind::Volume);
        let mut sources = named.filter_map(|entry| entry.source.as_ref());
        if sources.clone().any(|source| source.escaped().is_empty()) {
            let unset = self.variables.unset.iter().map(|unset| format!("; {unset} is not set"));
            return Err(format!("a volume of {name} has no source{}", unset.collect::<String>()));
        }
        if let Some(volume) =
            sources.find(|source| !self.config.volumes.contains_key(source.escaped()))
        {
            return Err(format!(
                "{name} has the volume {}, which is not declared under volumes",
                volume.plain()
            ));
        }
        self.config.services.insert(name, service);
        Ok(())
    }

    /// Adds to `relative_paths` the sources of a part's bind mounts that begin with `.` or `~`.
    fn note_relative_binds(&mut self, part: &Part) {
        for entry in items(&part.definition["volumes"]) {
            // The short syntax is `SOURCE:TARGET`.
            let source = match entry.as_str() {
                Some(short) => short.split(':').next().map(str::to_owned),
                None => scalar(&entry["source"]),
            };
            if let Some(source) = source
                && source.starts_with(['.', '~'])
            {
                self.relative_paths.insert(locate(&part.directory, &source));
            }
        }
    }

    /// Adds to `files` what a part of the service `name` lists under `env_file` and `label_file`. Fails if a required
    /// file with a relative path is missing.
    fn note_env_and_label_files(&mut self, name: &str, part: &Part) -> Result<(), String> {
        for key in ["env_file", "label_file"] {
            for entry in items(&part.definition[key]) {
                let Some(given) = scalar(entry).or(scalar(&entry["path"])) else { continue };
                let file = locate(&part.directory, &given);
                let is_required = entry["required"] != false;
                // An absolute path need not exist on this computer, which may not be the one that runs the project.
                if file.exists() || (is_required && given.starts_with('/')) {
                    self.files.insert(file);
                } else if is_required {
                    return Err(format!("the {key} {given} of {name} is missing"));
                }
            }
        }
        Ok(())
    }
}

/// Reads the project whose files, variable files and profiles `given` names. Fails if Compose would refuse it, as far as
/// this reader can tell.
pub fn read(given: &Invocation) -> Result<Reading, GuardError> {
    let invocation = given.expanded()?;
    let directory = invocation.directory();
    let first = invocation.files.first().cloned().unwrap_or_default();
    let mut reader = Reader::default();
    reader.load_variables(&invocation.env_files, directory)?;
    for file in &invocation.files {
        reader.load(file, directory, 0)?;
    }
    let mut profiles = invocation.profiles.clone();
    profiles.extend(
        reader
            .variables
            .get("COMPOSE_PROFILES")
            .into_iter()
            .flat_map(|all| all.split(','))
            .map(str::to_owned),
    );
    for (name, parts) in std::mem::take(&mut reader.services) {
        reader.add_service(name, &parts, &profiles).map_err(|why| refuse(&first, why))?;
    }
    let Reader { variables, files, relative_paths, mut config, .. } = reader;
    if config.services.is_empty() {
        return Err(refuse(&first, "it has no services"));
    }
    if let Some(name) = variables.get("COMPOSE_PROJECT_NAME") {
        name.clone_into(&mut config.name);
    }
    Ok(Reading {
        model: Model { invocation, config, unset_variables: variables.unset },
        files,
        relative_paths,
    })
}

/// The items of a list. A single value counts as a list of one, and null as an empty one.
pub fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        one => std::slice::from_ref(one),
    }
}

/// A scalar as a string, even if YAML has made a number or a boolean of it. Returns `None` for anything else.
pub fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

/// Resolves a path that a Compose file in `directory` names. `~` is the home of root, who adds the project.
pub fn locate(directory: &Path, path: &str) -> PathBuf {
    let in_home = path.strip_prefix('~').map(|rest| PathBuf::from(format!("/root/{rest}")));
    normalize(&in_home.unwrap_or_else(|| directory.join(path)))
}
