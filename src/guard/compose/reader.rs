//! Reads a Compose project without Docker, as far as that concerns the machines that run it.
//!
//! `litefs-py seed`, which prepares the machines of a cluster, needs that because it runs on any computer. `app add`
//! learns from it which files Compose reads, which Compose itself does not tell.
//!
//! [`read`] follows the Compose specification: it replaces [`Variables`], follows `include` and `extends`, [`merge`]s
//! what the files say about each service, and expands the short forms. It keeps only keys such as images, volumes,
//! ports and devices. All functions here block the calling thread.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::config::{
    Build, Config, Deploy, Device, Published, Resource, Service, Text, Volume, VolumeKind,
};
use super::model::{Invocation, Model};
use crate::error::GuardError;
use crate::observation::Protocol;
use crate::places::normalize;
use litefs_py_config::parse_documents;

/// Files that include or extend each other more deeply than this do so in a circle.
const DEPTH_MAX: usize = 16;

/// YAML's tags do not survive the parser, so a key whose value replaces the earlier ones gets this suffix instead.
const REPLACES: &str = "!";

/// The result of [`read`].
pub struct Reading {
    /// The project, with only the keys that concern the machines.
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
        if depth <= DEPTH_MAX
            && let Some(base) = text(&own["extends"]).or(text(&own["extends"]["service"]))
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
        parts.push(Part { definition: own.clone(), directory: directory.to_owned() });
        Ok(parts)
    }

    /// Adds a file and those that it includes to the project. Its paths are relative to `directory`.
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
            if depth == 0
                && let Some(name) = text(&document["name"])
            {
                self.config.name = name;
            }
            for (name, _) in document["services"].as_object().into_iter().flatten() {
                let parts = self.parts(&document, name, directory, depth)?;
                let all = self.services.entry(name.clone()).or_default();
                for Part { definition: mut part, directory } in parts {
                    // A key with the tag `!override` or `!reset` discards the earlier values instead of being merged
                    // with them.
                    let keys: Vec<_> = part
                        .as_object()
                        .into_iter()
                        .flatten()
                        .map(|(key, _)| key.clone())
                        .collect();
                    for key in keys.iter().filter_map(|key| key.strip_suffix(REPLACES)) {
                        for earlier in
                            all.iter_mut().filter_map(|earlier| earlier.definition.as_object_mut())
                        {
                            earlier.remove(key);
                        }
                        if let Some(value) =
                            part.get(format!("{key}{REPLACES}")).filter(|it| !it.is_null()).cloned()
                        {
                            part[key] = value;
                        }
                    }
                    all.push(Part { definition: part, directory });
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
        for Part { definition: part, directory } in parts {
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

/// Reads the project of an invocation. Fails if Compose would refuse it, as far as this reader can tell.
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

/// The variables that are replaced in a Compose file (the Compose specification, "Interpolation").
#[derive(Default)]
pub struct Variables {
    values: BTreeMap<String, String>,
    /// The names of the variables that were used without a value or a default.
    pub unset: BTreeSet<String>,
}

/// The length of the text up to the brace that closes an expression, which may contain others.
fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0_u32;
    text.char_indices().find_map(|(at, character)| {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => return Some(at),
            '}' => depth -= 1,
            _ => {}
        }
        None
    })
}

/// Splits a text after the name of a variable at its beginning.
fn split_name(text: &str) -> (&str, &str) {
    text.split_at(
        text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(text.len()),
    )
}

impl Variables {
    /// Adds the variables in the text of a file such as `.env`.
    pub fn load(&mut self, text: &str) {
        for line in text.lines().map(|line| line.trim().trim_start_matches("export ")) {
            if line.starts_with('#') {
                continue;
            }
            let Some((name, value)) = line.split_once('=') else { continue };
            let value = value.trim();
            let quoted =
                |quote: char| Some(value.strip_prefix(quote)?.split(quote).next()?.to_owned());
            let value = quoted('\'').unwrap_or_else(|| {
                let bare = || value.split(" #").next().unwrap_or_default().trim().to_owned();
                self.replace(&quoted('"').unwrap_or_else(bare)).unwrap_or_default()
            });
            self.values.insert(name.trim().to_owned(), value);
        }
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Replaces each `$NAME`, `${...}` and `$$` in a text. Fails with the name of a required variable that has no value.
    pub fn replace(&mut self, text: &str) -> Result<String, String> {
        let mut replaced = String::new();
        let mut rest = text;
        while let Some((before, after)) = rest.split_once('$') {
            replaced += before;
            let braced = after
                .strip_prefix('{')
                .and_then(|inner| Some(inner.split_at(closing_brace(inner)?)));
            let (expression, behind) =
                braced.map_or_else(|| split_name(after), |(inner, behind)| (inner, &behind[1..]));
            if expression.is_empty() {
                replaced.push('$');
                rest = after.strip_prefix('$').unwrap_or(after);
            } else {
                replaced += &self.evaluate(expression)?;
                rest = behind;
            }
        }
        Ok(replaced + rest)
    }

    /// The value of an expression such as `NAME` or `NAME:-default`. With the colon, an empty value counts as unset.
    fn evaluate(&mut self, expression: &str) -> Result<String, String> {
        let (name, operation) = split_name(expression);
        let value = self
            .values
            .get(name)
            .filter(|value| !(operation.starts_with(':') && value.is_empty()))
            .cloned();
        let operation = operation.trim_start_matches(':');
        match (operation.chars().next(), value) {
            (Some('+'), Some(_)) | (Some('-'), None) => self.replace(&operation[1..]),
            (Some('+'), None) => Ok(String::new()),
            (_, Some(value)) => Ok(value),
            (Some('?'), None) => Err(name.to_owned()),
            (_, None) => {
                self.unset.insert(name.to_owned());
                Ok(String::new())
            }
        }
    }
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
pub fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        _ => None,
    }
}

fn is_true(value: &Value) -> bool {
    text(value).is_some_and(|text| text == "true")
}

/// Resolves a path that a Compose file in `directory` names. `~` is the home of root, who adds the project.
pub fn locate(directory: &Path, path: &str) -> PathBuf {
    let in_home = path.strip_prefix('~').map(|rest| PathBuf::from(format!("/root/{rest}")));
    normalize(&in_home.unwrap_or_else(|| directory.join(path)))
}

/// Parses an entry of a service's `volumes`, in the short or the long syntax. Returns `None` if it has no target.
fn volume(entry: &Value, directory: &Path) -> Option<Volume> {
    let (kind, source, target, read_only) = if let Some(short) = entry.as_str() {
        let parts: Vec<_> = short.split(':').collect();
        let source = if parts.len() > 1 { Some(parts[0].to_owned()) } else { None };
        let is_path = source.as_ref().is_some_and(|source| source.starts_with(['.', '/', '~']));
        let read_only = parts.get(2).is_some_and(|modes| modes.split(',').any(|mode| mode == "ro"));
        let kind = if is_path { VolumeKind::Bind } else { VolumeKind::Volume };
        (kind, source, (*parts.get(1).or(parts.first())?).to_owned(), read_only)
    } else {
        let kind = serde_json::from_value(entry["type"].clone()).unwrap_or_default();
        (kind, text(&entry["source"]), text(&entry["target"])?, is_true(&entry["read_only"]))
    };
    let resolved = |source: String| match kind {
        VolumeKind::Bind => Text::from_path(&locate(directory, &source)),
        _ => Text::new(&source),
    };
    Some(Volume {
        source: source.map(resolved),
        kind,
        target: Text::new(&target),
        read_only,
        ..Volume::default()
    })
}

/// Parses an entry of a service's `ports`, in the short or the long syntax. Returns `None` for a range.
fn port(entry: &Value) -> Option<Published> {
    let (host_ip, published, target, protocol) = if let Some(short) = text(entry) {
        let (numbers, protocol) = short.split_once('/').unwrap_or((&short, "tcp"));
        let mut parts = numbers.rsplitn(3, ':').map(str::to_owned);
        let target = parts.next()?;
        let published = parts.next();
        (parts.next(), published, target, Some(protocol.to_owned()))
    } else {
        (
            text(&entry["host_ip"]),
            text(&entry["published"]),
            text(&entry["target"])?,
            text(&entry["protocol"]),
        )
    };
    Some(Published {
        host_ip: host_ip.and_then(|ip| ip.trim_matches(['[', ']']).parse().ok()),
        published,
        target: target.parse().ok()?,
        protocol: if protocol.as_deref() == Some("udp") { Protocol::Udp } else { Protocol::Tcp },
        ..Published::default()
    })
}

/// Lays what one file says about a service over what the earlier ones have said. Its paths are relative to `directory`.
pub fn merge(service: &mut Service, part: &Value, directory: &Path) {
    for (key, field) in [
        ("image", &mut service.image),
        ("container_name", &mut service.container_name),
        ("cgroup_parent", &mut service.cgroup_parent),
        ("runtime", &mut service.runtime),
    ] {
        *field = text(&part[key]).or(field.take());
    }
    for (key, field) in [
        ("pre_start", &mut service.pre_start),
        ("provider", &mut service.provider),
        ("models", &mut service.models),
        ("gpus", &mut service.gpus),
    ] {
        *field = part.get(key).cloned().or(field.take());
    }
    if let Some(build) = part.get("build") {
        let context = text(build).or(text(&build["context"])).unwrap_or_else(|| ".".to_owned());
        let is_remote = context.contains("://") || context.starts_with("git@");
        let context = if is_remote {
            Text::new(&context)
        } else {
            Text::from_path(&locate(directory, &context))
        };
        service.build = Some(Build { context, ..Build::default() });
    }
    if let Some(deploy) = part.get("deploy") {
        let replicas = deploy["replicas"].as_u64();
        service.deploy = Some(Deploy {
            replicas,
            resources: deploy.get("resources").cloned(),
            ..Deploy::default()
        });
    }
    for entry in items(&part["volumes"]).iter().filter_map(|entry| volume(entry, directory)) {
        service.volumes.retain(|earlier| earlier.target != entry.target);
        service.volumes.push(entry);
    }
    service.ports.extend(items(&part["ports"]).iter().filter_map(port));
    let devices =
        items(&part["devices"]).iter().filter_map(|entry| text(entry).or(text(&entry["source"])));
    service.devices.extend(devices.map(|source| Device::Short(Text::new(&source))));
    service.profiles.extend(items(&part["profiles"]).iter().filter_map(text));
    service.privileged |= is_true(&part["privileged"]);
}

/// Parses the declaration of a volume, a network, a secret or a config.
pub fn resource(declared: &Value, directory: &Path) -> Resource {
    let options = declared["driver_opts"].as_object().into_iter().flatten();
    Resource {
        name: text(&declared["name"]).or(text(&declared["external"]["name"])),
        external: is_true(&declared["external"]) || declared["external"].is_object(),
        driver: text(&declared["driver"]),
        driver_opts: options
            .filter_map(|(key, value)| Some((key.clone(), Text::new(&text(value)?))))
            .collect(),
        file: text(&declared["file"]).map(|file| Text::from_path(&locate(directory, &file))),
        ..Resource::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_a_variable_is_replaced() {
        let mut variables = Variables::default();
        variables.load("A=1 # one\r\nexport B=\"${A} 2\"\n#C=3\nE=\nQ='$A'");
        let replaced = variables.replace("$A ${B} $$A ${C:-${A}x} ${E-y}${E:-z} ${A:+w} $Q $C$");
        assert_eq!(replaced.unwrap(), "1 1 2 $A 1x z w $A $");
        assert_eq!(variables.unset, ["C".to_owned()].into());
        assert_eq!(variables.replace("${E:?say it}"), Err("E".to_owned()));
    }
}
