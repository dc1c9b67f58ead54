//! Reads a project without Docker, as far as that concerns the machines that run it.
//!
//! `litefs-py seed` needs that, because it runs on any computer. `app add` learns from it which files Compose reads, which
//! Compose itself does not tell. All calls block.

mod short_forms;
mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::config::{Config, Service, VolumeKind};
use super::model::{Invocation, Model};
use crate::error::GuardError;
use litefs_py_config::parse_documents;
use short_forms::{items, locate, merge, resource, text};
use variables::Variables;

/// Files that include or extend each other more deeply than this do so in a circle.
const DEPTH_MAX: usize = 16;

/// YAML's tags do not survive the parser, so a key whose value replaces the earlier ones gets this suffix instead.
const REPLACES: &str = "!";

pub struct Reading {
    /// It has only the keys that concern the machines.
    pub model: Model,
    /// All files that Compose needs to read the project.
    pub files: BTreeSet<PathBuf>,
    /// The sources of the binds and the secrets that are not named by an absolute path.
    pub relative_paths: BTreeSet<PathBuf>,
}

/// What one file says about a service, with the directory that its paths are relative to.
type Part = (Value, PathBuf);

#[derive(Default)]
struct Reader {
    variables: Variables,
    files: BTreeSet<PathBuf>,
    relative_paths: BTreeSet<PathBuf>,
    config: Config,
    services: BTreeMap<String, Vec<Part>>,
}

fn refuse(file: &Path, why: impl std::fmt::Display) -> GuardError {
    GuardError::Input(format!("{}: {why}", file.display()))
}

fn read_text(file: &Path) -> Result<String, GuardError> {
    let bytes = std::fs::read(file).map_err(|error| refuse(file, error))?;
    litefs_py_base::text::decode(&bytes).map_err(|error| refuse(file, error))
}

impl Reader {
    fn interpolate(&mut self, value: &mut Value) -> Result<(), String> {
        match value {
            Value::String(text) => *text = self.variables.replace(text)?,
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.interpolate(item))?,
            Value::Object(map) => map.values_mut().try_for_each(|item| self.interpolate(item))?,
            _ => {}
        }
        Ok(())
    }

    fn documents(&mut self, file: &Path, depth: usize) -> Result<Vec<Value>, GuardError> {
        if depth > DEPTH_MAX {
            return Err(refuse(file, "it includes or extends itself"));
        }
        self.files.insert(file.to_owned());
        let marked = read_text(file)?
            .replace(": !override", &format!("{REPLACES}:"))
            .replace(": !reset", &format!("{REPLACES}:"));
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
    fn parts(
        &mut self,
        document: &Value,
        name: &str,
        directory: &Path,
        depth: usize,
    ) -> Result<Vec<Part>, GuardError> {
        let own = &document["services"][name];
        let mut parts = Vec::new();
        if let Some(base) = text(&own["extends"])
            .or(text(&own["extends"]["service"]))
            .filter(|_| depth <= DEPTH_MAX)
        {
            if let Some(file) = text(&own["extends"]["file"]).map(|file| locate(directory, &file)) {
                for other in self.documents(&file, depth + 1)? {
                    parts.extend(self.parts(
                        &other,
                        &base,
                        file.parent().unwrap_or(directory),
                        depth + 1,
                    )?);
                }
            } else {
                parts = self.parts(document, &base, directory, depth + 1)?;
            }
        }
        parts.push((own.clone(), directory.to_owned()));
        Ok(parts)
    }

    fn load(&mut self, file: &Path, directory: &Path, depth: usize) -> Result<(), GuardError> {
        for document in self.documents(file, depth)? {
            for include in items(&document["include"]) {
                for path in items(include.get("path").unwrap_or(include)).iter().filter_map(text) {
                    let included = locate(directory, &path);
                    let its_directory = included.parent().unwrap_or(directory);
                    self.load_variables(&[], its_directory)?;
                    self.load(&included, its_directory, depth + 1)?;
                }
            }
            if let Some(name) = text(&document["name"]).filter(|_| depth == 0) {
                self.config.name = name;
            }
            for (name, _) in document["services"].as_object().into_iter().flatten() {
                let parts = self.parts(&document, name, directory, depth)?;
                let all = self.services.entry(name.clone()).or_default();
                for (mut part, directory) in parts {
                    let keys: Vec<_> = part
                        .as_object()
                        .into_iter()
                        .flatten()
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in keys.iter().filter_map(|key| key.strip_suffix(REPLACES)) {
                        for earlier in
                            all.iter_mut().filter_map(|(earlier, _)| earlier.as_object_mut())
                        {
                            earlier.remove(key);
                        }
                        if let Some(value) =
                            part.get(format!("{key}{REPLACES}")).filter(|it| !it.is_null()).cloned()
                        {
                            part[key] = value;
                        }
                    }
                    all.push((part, directory));
                }
            }
            let Config { volumes, networks, secrets, configs, .. } = &mut self.config;
            for (key, all) in [
                ("volumes", volumes),
                ("networks", networks),
                ("secrets", secrets),
                ("configs", configs),
            ] {
                let declared = document[key].as_object().into_iter().flatten();
                let files = declared
                    .clone()
                    .filter_map(|(_, one)| text(&one["file"]))
                    .filter(|it| !it.starts_with('/'));
                self.relative_paths.extend(files.map(|file| locate(directory, &file)));
                all.extend(declared.map(|(name, one)| (name.clone(), resource(one, directory))));
            }
        }
        Ok(())
    }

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

    /// Returns why Compose would refuse the service.
    fn add_service(
        &mut self,
        name: String,
        parts: &[Part],
        profiles: &BTreeSet<String>,
    ) -> Result<(), String> {
        let mut service = Service::default();
        for (part, directory) in parts {
            merge(&mut service, part, directory);
        }
        if !service.profiles.is_empty() && !service.profiles.iter().any(|it| profiles.contains(it))
        {
            return Ok(());
        }
        if service.image.is_none() && service.build.is_none() && service.provider.is_none() {
            return Err(format!("the service {name} has neither image nor build"));
        }
        for (part, directory) in parts {
            let short = |entry: &Value| Some(entry.as_str()?.split(':').next()?.to_owned());
            let sources = items(&part["volumes"])
                .iter()
                .filter_map(|entry| short(entry).or(text(&entry["source"])));
            self.relative_paths.extend(
                sources.filter(|it| it.starts_with(['.', '~'])).map(|it| locate(directory, &it)),
            );
            for (key, entry) in ["env_file", "label_file"]
                .iter()
                .flat_map(|key| items(&part[key]).iter().map(move |it| (key, it)))
            {
                let Some(given) = text(entry).or(text(&entry["path"])) else { continue };
                let file = locate(directory, &given);
                if file.exists() || (given.starts_with('/') && entry["required"] != false) {
                    self.files.insert(file);
                } else if entry["required"] != false {
                    return Err(format!("the {key} {given} of {name} is missing"));
                }
            }
        }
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
}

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
