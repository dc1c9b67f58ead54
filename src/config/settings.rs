//! Looks up three properties of each setting in the JSON schema: whether it is live, shared, or bound to one
//! replication engine.
//!
//! A field of `types.rs` says so with `#[schemars(extend(…))]`, and a section says it for all its keys.
//!
//! | Keyword | Meaning |
//! |---|---|
//! | `"x-live" = true` | It can be changed while the node runs. The others are read only at the start. |
//! | `"x-shared" = true` | The leader acts on it for the whole cluster, so a change goes to all nodes. |
//! | `"x-engine" = EngineKind::…` | Only that engine uses it. |

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::Value;

use super::overlay::join;
use super::{EngineKind, schema};

/// The properties of one setting.
#[derive(Debug, Clone, Copy, Default)]
struct Setting {
    is_live: bool,
    is_shared: bool,
    engine: Option<EngineKind>,
}

/// All settings by their keys, such as `write.lock_wait`. A list is one setting.
static SETTINGS: LazyLock<BTreeMap<String, Setting>> = LazyLock::new(|| {
    let mut all = BTreeMap::new();
    collect(&mut all, "", &schema(), Setting::default());
    all
});

/// Adds the settings at and below `key`. Each inherits the properties of its `section`.
fn collect(all: &mut BTreeMap<String, Setting>, key: &str, schema: &Value, section: Setting) {
    let setting = Setting {
        is_live: section.is_live || schema["x-live"] == true,
        is_shared: section.is_shared || schema["x-shared"] == true,
        engine: EngineKind::deserialize(&schema["x-engine"]).ok().or(section.engine),
    };
    match schema["properties"].as_object() {
        Some(properties) => {
            for (name, property) in properties {
                collect(all, &join(key, name), property, setting);
            }
        }
        None => _ = all.insert(key.to_owned(), setting),
    }
}

/// Returns the keys that can be changed while the node runs, in alphabetical order.
pub fn live_keys() -> impl Iterator<Item = &'static str> {
    SETTINGS.iter().filter(|(_, setting)| setting.is_live).map(|(key, _)| key.as_str())
}

pub(super) fn is_live(key: &str) -> bool {
    SETTINGS.get(key).is_some_and(|setting| setting.is_live)
}

/// Returns whether a change of this setting or section goes to all nodes. Only a whole section can be shared.
pub fn is_shared(key: &str) -> bool {
    let top = key.split('.').next();
    SETTINGS.iter().any(|(known, setting)| setting.is_shared && known.split('.').next() == top)
}

/// Returns the only engine that uses this setting, or `None` if both do.
pub(super) fn engine_of(key: &str) -> Option<EngineKind> {
    SETTINGS.get(key)?.engine
}

#[cfg(test)]
mod tests {
    use super::super::{example, flatten_settings, shared_digests};
    use super::*;

    #[test]
    fn a_section_declares_for_its_keys_and_a_key_only_for_itself() {
        assert!(is_live("write.lock_wait") && is_live("log.level"));
        assert!(!is_live("write") && !is_live("log.format"));
        assert!(["backup", "backup.keep", "notify", "heartbeat"].into_iter().all(is_shared));
        assert!(!is_shared("write.lock_wait") && !is_shared("raft.heartbeat"));
        assert_eq!(engine_of("litefs.ttl"), Some(EngineKind::Litefs));
        assert_eq!(engine_of("mount.exec"), Some(EngineKind::Embedded));
        assert_eq!(engine_of("mount.path"), None);
    }

    #[test]
    fn the_schema_has_each_key_of_a_configuration() {
        let values = flatten_settings(&serde_json::to_value(example()).unwrap());
        assert_eq!(Vec::from_iter(values.keys()), Vec::from_iter(SETTINGS.keys()));
    }

    #[test]
    fn the_nodes_compare_each_shared_setting() {
        let digests = shared_digests(&example());
        for key in SETTINGS.keys().filter(|key| is_shared(key)) {
            assert!(digests.contains_key(key), "shared_digests lacks {key}");
        }
    }
}
