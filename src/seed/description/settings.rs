//! Deserializes the settings for all nodes: the section `settings` of a description, or the file of `serve --settings`.
//!
//! They are written as in `config.yml`, but without the keys that identify one node. [`WithIdentity`] supplies
//! placeholders for those while the text is parsed, so that the ordinary [`Config`] can be used, and each mistake keeps
//! its line.

use std::fmt;

use serde::de::value::MapAccessDeserializer;
use serde::de::{self, DeserializeSeed, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use litefs_py_config::{Config, ConfigError, EngineKind, Member, Problem};

/// Returns a configuration with every default. Each machine replaces its identity.
pub fn fallback_config() -> Config {
    Config::new("seed", 1, vec![Member { id: 1, name: "seed".into(), address: "seed:1".into() }])
}

/// A configuration whose identity is a placeholder.
pub struct Settings {
    pub config: Config,
    /// The engine, if the user has named one.
    pub engine: Option<EngineKind>,
}

impl Default for Settings {
    fn default() -> Self {
        Self { config: fallback_config(), engine: None }
    }
}

impl Settings {
    /// Adds the engine that the user may have named beside the settings, and checks the whole.
    pub fn with_engine(mut self, engine: Option<EngineKind>) -> Result<Self, ConfigError> {
        let refuse = |why: &str| Err(ConfigError(vec![Problem { at: None, message: why.into() }]));
        if self.engine.zip(engine).is_some_and(|(inside, beside)| inside != beside) {
            return refuse("the settings name another engine; remove engine from them");
        }
        self.engine = self.engine.or(engine);
        self.config.engine = self.engine.unwrap_or_default();
        self.config.check()?;
        if !self.config.mesh.listen.ip().is_unspecified() {
            return refuse(
                "mesh.listen is for all machines, so its address has to be 0.0.0.0 or [::]",
            );
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for Settings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(SettingsVisitor)
    }
}

struct SettingsVisitor;

impl<'de> Visitor<'de> for SettingsVisitor {
    type Value = Settings;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("settings as in config.yml")
    }

    fn visit_map<A: MapAccess<'de>>(self, given: A) -> Result<Settings, A::Error> {
        let Config { cluster, node, members, .. } = fallback_config();
        let identity = vec![json!(cluster), json!(node), json!(members), json!(false)];
        let mut keys = WithIdentity { identity, given, has_engine: false };
        let config = Config::deserialize(MapAccessDeserializer::new(&mut keys))?;
        Ok(Settings { engine: keys.has_engine.then_some(config.engine), config })
    }
}

/// The keys that identify a node, which the user must not give.
const IDENTITY_KEYS: [&str; 4] = ["cluster", "node", "members", "bootstrap"];

/// Yields the values of [`IDENTITY_KEYS`] from the last to the first, and then what the user has given.
struct WithIdentity<A> {
    /// The placeholder values that have not been yielded yet.
    identity: Vec<Value>,
    given: A,
    /// Whether the user has given the key `engine`.
    has_engine: bool,
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for WithIdentity<A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        key: K,
    ) -> Result<Option<K::Value>, A::Error> {
        let name = match self.identity.len().checked_sub(1) {
            Some(last) => Some(IDENTITY_KEYS[last].to_owned()),
            None => self.given.next_key::<String>()?,
        };
        if let Some(name) =
            name.as_deref().filter(|it| self.identity.is_empty() && IDENTITY_KEYS.contains(it))
        {
            // Unlike a custom error, this one gets the line of the key.
            let key = de::Unexpected::Other(&format!("{name} is set for each machine, and stands"));
            return Err(de::Error::invalid_value(key, &"a setting for all nodes"));
        }
        self.has_engine |= name.as_deref() == Some("engine");
        name.map(|name| key.deserialize(name.into_deserializer())).transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, value: V) -> Result<V::Value, A::Error> {
        match self.identity.pop() {
            Some(known) => value.deserialize(known).map_err(de::Error::custom),
            None => self.given.next_value_seed(value),
        }
    }
}
