//! Reads the options of one application in a description, and remembers where each of them stands.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::Spanned;

use super::location::{LineAndColumn, location_of};
use crate::application::Application;
use litefs_py_guard::{Arity, OptionTexts, Options};

/// `command`, and the options of `litefs-py app add`.
static KEYS: LazyLock<Vec<&'static str>> = LazyLock::new(|| {
    let names =
        Options::arities().into_keys().filter(|name| !Options::OF_RUN.contains(&name.as_str()));
    names.map(|name| &*name.replace('-', "_").leak()).chain(["command"]).collect()
});

#[derive(Deserialize)]
#[serde(untagged, expecting = "true, false or a word")]
enum SwitchOrText {
    Switch(bool),
    Text(String),
}

/// An application in the description, with the line and column of each key's value.
#[derive(Default)]
pub struct Described {
    pub application: Application,
    pub locations: BTreeMap<String, LineAndColumn>,
    /// The values that are wrong by themselves, with their locations.
    pub mistakes: Vec<(LineAndColumn, String)>,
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
            let (location, values) =
                match arities.get(&name).filter(|_| !Options::OF_RUN.contains(&name.as_str())) {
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
            match Options::of_texts(&[(name.clone(), values.clone())].into()) {
                Ok(_) => _ = texts.insert(name, values),
                Err(error) => {
                    self.mistakes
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
