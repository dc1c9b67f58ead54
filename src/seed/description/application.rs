//! Deserializes one entry of `applications` in the YAML file from which `litefs-py seed` makes a cluster's seed.
//! A seed is the file from which blank machines form a cluster and start its applications.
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
///
/// `Options` also has those that only `litefs-py run` takes (`ONLY_FOR_RUN`), which are left out. The names are leaked once,
/// because serde wants them as `&'static str`.
static KEYS: LazyLock<Vec<&'static str>> = LazyLock::new(|| {
    let names = Options::arities()
        .into_keys()
        .filter(|name| !Options::ONLY_FOR_RUN.contains(&name.as_str()));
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
            // An option that only `litefs-py run` takes counts as an unknown key.
            let arity = if Options::ONLY_FOR_RUN.contains(&name.as_str()) {
                None
            } else {
                arities.get(&name)
            };

            // Read the value with the type that its option calls for. A text such as 1.10 then stays as it was typed,
            // and does not become a number. `values` is what would follow the option on a command line: an empty list
            // for a switch that is on, and `None` if the option would not be there at all.
            let (location, values) = match arity {
                None if name == "command" => {
                    let words: Spanned<Vec<String>> = map.next_value()?;
                    self.application.command.clone_from(&words.value);
                    (location_of(&words), None)
                }
                Some(Arity::Many) => {
                    let list: Spanned<OneOrMany> = map.next_value()?;
                    let location = location_of(&list);
                    let OneOrMany(values) = list.value;
                    (location, if values.is_empty() { None } else { Some(values) })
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

            // Parse this option by itself, so that an error gets the location of its value. Only valid options are kept.
            let single_option = OptionTexts::from([(name.clone(), values.clone())]);
            match Options::from_texts(&single_option) {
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
