//! An application of a seed, as the user describes it and as a machine adds it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_saphyr::Spanned;

use crate::compose;
use crate::error::{SeedError, failed};
use crate::project::Project;
use crate::seed::Seed;
use litefs_py_base::durable;
use litefs_py_guard::Model;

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
    /// Takes in the directory of the first Compose file. `locate` finds a path that the user has given.
    pub(crate) fn read_project(
        &mut self,
        locate: impl Fn(&Path) -> PathBuf,
        excluded: &[PathBuf],
        room_bytes: &mut u64,
    ) -> Result<(), SeedError> {
        let Some(given) = self.options.get("compose") else { return Ok(()) };
        let given = given.iter().map(|one| find_compose_file(&locate(Path::new(one))));
        let given = given.collect::<Result<Vec<_>, _>>()?;
        let Some(root) = given.first().and_then(|first| first.parent()) else { return Ok(()) };
        let choices =
            ["replicate", "local"].iter().filter_map(|key| self.options.get(*key)).flatten();
        // Compose also reads an override file.
        let files = Model::files(&given).map_err(|error| SeedError::Input(error.to_string()))?;
        compose::check(&files, root, &choices.collect::<Vec<_>>())?;
        self.project = Project::read(root, excluded, room_bytes)?;
        let within = |file: &PathBuf| match file.strip_prefix(root) {
            Ok(within) if self.project.contains(within) => Ok(format!("./{}", within.display())),
            _ => {
                Err(SeedError::Input(format!("{} has to be in {}", file.display(), root.display())))
            }
        };
        let given = given.iter().map(within).collect::<Result<_, _>>()?;
        self.options.insert("compose".to_owned(), given);
        Ok(())
    }

    /// The names at the top of the project.
    pub fn project_names(&self) -> Vec<String> {
        self.project.top_names()
    }

    /// Writes the project to `root`, and returns the options with the paths that it has there. It writes it only once
    /// for each seed, so that the user can correct it in place.
    pub fn unpack(&self, root: &Path, seed: &Seed) -> Result<Options, SeedError> {
        let (stamp, version) =
            (root.with_added_extension("seed-expiry"), seed.expires_seconds.to_string());
        let is_there = root.exists() && fs::read_to_string(&stamp).is_ok_and(|it| it == version);
        if self.options.contains_key("compose") && !is_there {
            self.project.write(root)?;
            durable::write(&stamp, version.as_bytes()).map_err(failed("write", &stamp))?;
        }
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
    let file = Model::files(&[given.to_owned()]).ok().and_then(|files| files.into_iter().next());
    let file =
        file.and_then(|file| Some(file.parent()?.canonicalize().ok()?.join(file.file_name()?)));
    file.ok_or_else(|| SeedError::Input(format!("there is no Compose file {}", given.display())))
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
