//! An application of a seed, as the user describes it and as a machine adds it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fmt, fs};

use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_saphyr::Spanned;

use crate::compose;
use crate::error::{SeedError, failed};
use crate::project::Project;
use crate::seed::Seed;
use litefs_py_base::durable;
use litefs_py_guard::compose::Model;
use litefs_py_guard::definition::Claims;
use litefs_py_guard::{Arity, GuardError, OptionTexts, Options};

/// `command`, and the options of `litefs-py app add`.
static KEYS: LazyLock<Vec<&'static str>> = LazyLock::new(|| {
    let names =
        Options::arities().into_keys().filter(|name| !Options::OF_RUN.contains(&name.as_str()));
    names.map(|name| &*name.replace('-', "_").leak()).chain(["command"]).collect()
});

/// A seed stores the options as the user has typed them.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "OptionTexts", into = "OptionTexts")]
pub struct StoredOptions {
    texts: OptionTexts,
    parsed: Options,
}

impl TryFrom<OptionTexts> for StoredOptions {
    type Error = GuardError;

    fn try_from(texts: OptionTexts) -> Result<Self, GuardError> {
        Ok(Self { parsed: Options::of_texts(&texts)?, texts })
    }
}

impl From<StoredOptions> for OptionTexts {
    fn from(options: StoredOptions) -> Self {
        options.texts
    }
}

impl std::ops::Deref for StoredOptions {
    type Target = Options;

    fn deref(&self) -> &Options {
        &self.parsed
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Application {
    /// The paths of a project are relative to its directory.
    pub options: StoredOptions,
    pub command: Vec<String>,
    project: Project,
    /// What it takes on each machine. This and the next are known only while a description is read.
    #[serde(skip)]
    pub(crate) claims: Claims,
    /// What a blank machine does not provide.
    #[serde(skip)]
    pub(crate) lacking: Vec<String>,
}

impl Application {
    /// Takes in the directory of the first Compose file. `locate` finds a path that the user has given.
    pub(crate) fn read_project(
        &mut self,
        locate: impl Fn(&Path) -> PathBuf,
        excluded: &[PathBuf],
        mount: &Path,
        room_bytes: &mut u64,
    ) -> Result<(), SeedError> {
        self.claims = Claims::of_options(&self.options);
        self.lacking =
            self.options.unit.iter().map(|unit| format!("the unit {}", unit.0)).collect();
        self.lacking.extend(self.command.first().map(|program| format!("the program {program}")));
        let given = self.options.compose.iter().map(|one| find_compose_file(&locate(one)));
        let given = given.collect::<Result<Vec<_>, _>>()?;
        let Some(root) = given.first().and_then(|first| first.parent()) else { return Ok(()) };
        let checked = compose::check(
            &Options { compose: given.clone(), ..self.options.parsed.clone() }.within(root),
            mount,
        )?;
        self.claims.add_project(&checked.config);
        self.lacking.extend(checked.lacking);
        self.project = Project::read(root, excluded, room_bytes)?;
        let within = |file: &PathBuf| match file.strip_prefix(root) {
            Ok(within) if self.project.contains(within) => Ok(format!("./{}", within.display())),
            _ => {
                Err(SeedError::Input(format!("{} has to be in {}", file.display(), root.display())))
            }
        };
        let files: Vec<_> = given.iter().map(within).collect::<Result<_, _>>()?;
        self.options.parsed.compose = files.iter().map(PathBuf::from).collect();
        self.options.texts.insert("compose".to_owned(), files);
        Ok(())
    }

    /// The names at the top of the project.
    pub fn project_names(&self) -> Vec<String> {
        self.project.top_names()
    }

    /// Writes the project to `root`, and returns the options with the paths that it has there. It writes it only once
    /// for each seed, so that the user can correct it in place.
    pub fn unpack(&self, root: &Path, seed: &Seed) -> Result<Options, SeedError> {
        let stamp = root.with_added_extension("seed-expiry");
        let version = seed.expires_seconds.to_string();
        let is_there = root.exists() && fs::read_to_string(&stamp).is_ok_and(|it| it == version);
        if !self.options.compose.is_empty() && !is_there {
            self.project.write(root)?;
            durable::write(&stamp, version.as_bytes()).map_err(failed("write", &stamp))?;
        }
        Ok(self.options.within(root))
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
    /// The values that are wrong by themselves, with their places.
    pub mistakes: Vec<((u64, u64), String)>,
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
        let arities = Options::arities();
        let mut texts = OptionTexts::new();
        while let Some(key) = map.next_key::<String>()? {
            let name = key.replace('_', "-");
            // Each key asks for its type, so that a text such as 1.10 stays as it was typed.
            let (place, values) =
                match arities.get(&name).filter(|_| !Options::OF_RUN.contains(&name.as_str())) {
                    None if name == "command" => {
                        let words: Spanned<Vec<String>> = map.next_value()?;
                        self.application.command.clone_from(&words.value);
                        (place_of(&words), None)
                    }
                    Some(Arity::Many) => {
                        let list: Spanned<OneOrMany> = map.next_value()?;
                        (place_of(&list), Some(list.value.0).filter(|values| !values.is_empty()))
                    }
                    Some(Arity::Switch) => {
                        let switch: Spanned<bool> = map.next_value()?;
                        (place_of(&switch), switch.value.then(Vec::new))
                    }
                    Some(Arity::One) => {
                        let text: Spanned<String> = map.next_value()?;
                        (place_of(&text), Some(vec![text.value]))
                    }
                    None => return Err(de::Error::unknown_field(&key, KEYS.as_slice())),
                };
            self.places.insert(name.clone(), place);
            let Some(values) = values else { continue };
            match Options::of_texts(&[(name.clone(), values.clone())].into()) {
                Ok(_) => _ = texts.insert(name, values),
                Err(error) => {
                    self.mistakes.push((place, format!("{key}: {}: {error}", values.join(", "))));
                }
            }
        }
        self.application.options = texts.try_into().map_err(de::Error::custom)?;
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
