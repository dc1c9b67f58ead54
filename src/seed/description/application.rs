//! Deserializes one entry of `applications` in the YAML file from which `litefs-py seed` makes a cluster's seed.
//!
//! The keys are the options of `litefs-py app add`, with underscores or hyphens, and `command`. They are not declared a
//! second time here. The visitor asks the command line's definition how many values each option takes (its *arity*),
//! and parses the values as the command line would. It remembers the location of each value, so that later checks can
//! name the line.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use super::{LineAndColumn, location_of};
use crate::application::Application;
use litefs_py_guard::{Arity, OptionTexts, Options};

/// The valid keys, for the error about an unknown one: the options of `litefs-py app add`, and `command`.
static KEYS: LazyLock<Vec<&'static str>> = LazyLock::new(|| {
    let names =
        Options::arities().into_keys().filter(|name| !Options::OF_RUN.contains(&name.as_str()));
    names.map(|name| &*name.replace('-', "_").leak()).chain(["command"]).collect()
});

/// The value of an option that may be given with or without a value.
#[derive(Deserialize)]
#[serde(untagged, expecting = "true, false or a word")]
enum SwitchOrText {
    Switch(bool),
    Text(String),
}

/// An application as the user has described it. It is also its own serde visitor.
#[derive(Default)]
pub struct DescribedApplication {
    pub application: Application,
    /// The location of each value, by the name of its option.
    pub locations: BTreeMap<String, LineAndColumn>,
    /// The errors of single values, with their locations. They do not end the parsing, so that all are reported at once.
    pub value_errors: Vec<(LineAndColumn, String)>,
}

impl<'de> Deserialize<'de> for DescribedApplication {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self::default())
    }
}

impl<'de> Visitor<'de> for DescribedApplication {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the options of an application")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        let arities = Options::arities();
        let mut texts = OptionTexts::new();
        while let Some(key) = map.next_key::<String>()? {
            let name = key.replace('_', "-");
            // `app add` refuses the options that only `litefs-py run` takes.
            let arity =
                if Options::OF_RUN.contains(&name.as_str()) { None } else { arities.get(&name) };
            // Each value is read with the type of its option, so that a text such as 1.10 stays as it was typed.
            // `values` is `None` if the option counts as not given, and is empty for a switch that is on.
            let (location, values) = match arity {
                None if name == "command" => {
                    let words: Spanned<Vec<String>> = map.next_value()?;
                    self.application.command.clone_from(&words.value);
                    (location_of(&words), None)
                }
                Some(Arity::Many) => {
                    let list: Spanned<OneOrMany> = map.next_value()?;
                    (location_of(&list), Some(list.value.0).filter(|values| !values.is_empty()))
                }
                Some(Arity::Switch) => {
                    let switch: Spanned<bool> = map.next_value()?;
                    (location_of(&switch), switch.value.then(Vec::new))
                }
                Some(Arity::Optional) => {
                    let given: Spanned<SwitchOrText> = map.next_value()?;
                    let location = location_of(&given);
                    match given.value {
                        SwitchOrText::Switch(is_on) => (location, is_on.then(Vec::new)),
                        SwitchOrText::Text(text) => (location, Some(vec![text])),
                    }
                }
                Some(Arity::One) => {
                    let text: Spanned<String> = map.next_value()?;
                    (location_of(&text), Some(vec![text.value]))
                }
                None => return Err(de::Error::unknown_field(&key, KEYS.as_slice())),
            };
            self.locations.insert(name.clone(), location);
            let Some(values) = values else { continue };
            match Options::from_texts(&[(name.clone(), values.clone())].into()) {
                Ok(_) => _ = texts.insert(name, values),
                Err(error) => {
                    self.value_errors
                        .push((location, format!("{key}: {}: {error}", values.join(", "))));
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
