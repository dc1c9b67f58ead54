//! An application of a seed, as the user describes it and as a machine adds it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::de::{self, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_saphyr::Spanned;

use crate::error::{SeedError, failed};
use crate::project::Project;
use litefs_py_base::config::parse_yaml;
use litefs_py_base::text;

/// `command`, and the options of `litefs-py app add`.
pub const APPLICATION_KEYS: &[&str] = &[
    "command",
    "compose",
    "unit",
    "replicate",
    "local",
    "listen",
    "to",
    "keep_running",
    "proxy_protocol",
    "data",
    "address",
    "interface",
    "health",
    "health_command",
    "health_interval",
    "health_timeout",
    "health_failures",
    "prefer",
    "lease",
    "start_timeout",
    "stop_timeout",
];

/// The files that Compose looks for in a directory, in its order.
const COMPOSE_NAMES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];

type Options = BTreeMap<String, Vec<String>>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Application {
    /// The options of `litefs-py app add` by their long names. A switch has no values. The Compose files are relative
    /// to the project.
    pub options: Options,
    pub command: Vec<String>,
    project: Project,
}

impl Application {
    /// Takes in the directory of the first Compose file. The user has given the files relative to `base`.
    pub(crate) fn read_project(
        &mut self,
        base: &Path,
        excluded: &[PathBuf],
        room_bytes: &mut u64,
    ) -> Result<(), SeedError> {
        let Some(given) = self.options.get_mut("compose") else { return Ok(()) };
        let files = given.iter().map(|one| find_compose_file(&base.join(one)));
        let files = files.collect::<Result<Vec<_>, _>>()?;
        let Some((first, root)) = files.first().and_then(|it| Some((it, it.parent()?))) else {
            return Ok(());
        };
        check_compose_file(first)?;
        self.project = Project::read(root, excluded, room_bytes)?;
        for (value, file) in given.iter_mut().zip(&files) {
            let within =
                file.strip_prefix(root).ok().filter(|within| self.project.contains(within));
            let outside =
                || SeedError::Input(format!("{} has to be in {}", file.display(), root.display()));
            *value = format!("./{}", within.ok_or_else(outside)?.display());
        }
        Ok(())
    }

    /// Writes the project to `root`, and returns the options with the paths that it has there.
    pub fn unpack(&self, root: &Path) -> Result<Options, SeedError> {
        self.project.write(root)?;
        let mut options = self.options.clone();
        let paths = options
            .iter_mut()
            .filter(|(name, _)| ["compose", "replicate", "local"].contains(&name.as_str()));
        // A word without a slash is the name of a volume.
        for value in paths.flat_map(|(_, values)| values).filter(|value| value.contains('/')) {
            *value = root.join(&value).display().to_string();
        }
        Ok(options)
    }
}

/// The directory of the result is canonical.
fn find_compose_file(given: &Path) -> Result<PathBuf, SeedError> {
    let inside = COMPOSE_NAMES.iter().map(|name| given.join(name));
    let file = std::iter::once(given.to_owned()).chain(inside).find(|one| one.is_file());
    let file =
        file.and_then(|file| Some(file.parent()?.canonicalize().ok()?.join(file.file_name()?)));
    file.ok_or_else(|| SeedError::Input(format!("there is no Compose file {}", given.display())))
}

#[derive(Deserialize)]
struct ComposeFile {
    services: Option<IgnoredAny>,
    include: Option<IgnoredAny>,
}

/// Finds the mistakes that need no Docker.
fn check_compose_file(file: &Path) -> Result<(), SeedError> {
    let wrong = |why: &dyn fmt::Display| SeedError::Input(format!("{}: {why}", file.display()));
    let bytes = std::fs::read(file).map_err(failed("read", file))?;
    let text = text::decode(&bytes).map_err(|error| wrong(&error))?;
    let ComposeFile { services, include } = parse_yaml(&text).map_err(|error| wrong(&error))?;
    services.or(include).map(drop).ok_or_else(|| wrong(&"it has no services"))
}

/// An application in the description, with the line and column of each key's value.
#[derive(Default)]
pub struct Described {
    pub application: Application,
    pub places: BTreeMap<String, (u64, u64)>,
}

pub fn place_of<T>(value: &Spanned<T>) -> (u64, u64) {
    (value.referenced.line(), value.referenced.column())
}

impl<'de> Deserialize<'de> for Described {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for Described {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the options of an application")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            // Each key asks for its type, so that a text such as 1.10 stays as it was typed.
            let (place, values) = match key.replace('-', "_").as_str() {
                "command" => {
                    let words: Spanned<Vec<String>> = map.next_value()?;
                    self.application.command.clone_from(&words.value);
                    (place_of(&words), None)
                }
                "compose" | "unit" | "replicate" | "local" | "listen" | "to" => {
                    let list: Spanned<OneOrMany> = map.next_value()?;
                    (place_of(&list), Some(list.value.0).filter(|values| !values.is_empty()))
                }
                "keep_running" | "proxy_protocol" => {
                    let switch: Spanned<bool> = map.next_value()?;
                    (place_of(&switch), switch.value.then(Vec::new))
                }
                known if APPLICATION_KEYS.contains(&known) => {
                    let text: Spanned<String> = map.next_value()?;
                    (place_of(&text), Some(vec![text.value]))
                }
                _ => return Err(de::Error::unknown_field(&key, APPLICATION_KEYS)),
            };
            let name = key.replace('_', "-");
            self.places.insert(name.clone(), place);
            self.application.options.extend(values.map(|values| (name, values)));
        }
        Ok(self)
    }
}

/// A list of texts, or one text. A port may be written as a number.
#[derive(Default)]
struct OneOrMany(Vec<String>);

impl<'de> Deserialize<'de> for OneOrMany {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for OneOrMany {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a text or a list of texts")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Self, E> {
        Ok(Self(vec![text.to_owned()]))
    }

    fn visit_u64<E: de::Error>(self, port: u64) -> Result<Self, E> {
        self.visit_str(&port.to_string())
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<Self, A::Error> {
        while let Some(text) = list.next_element()? {
            self.0.push(text);
        }
        Ok(self)
    }
}
