//! Changes to the settings of a running node, by `litefs-py config set` or `PATCH /config`.
//!
//! The configuration file is never written. The node stores the changes separately, as an [`Overlay`], and runs with
//! the file's content plus that overlay. Only *live* settings can be changed in this way, because the others are read
//! only at the start.
//!
//! A change is a JSON merge patch (RFC 7396) of the configuration, such as `{"write": {"lock_wait": "20ms"}}`. The
//! value null undoes an earlier change. If any part of a patch is invalid, nothing changes.
//!
//! # Rules
//!
//! - **Only the file can name a command.** A receiver of `notify`, the setting for alerts, may be a command. A change
//!   can keep a command that the node's configuration file has, but cannot add one. Without this, whoever has a token
//!   of the API runs programs as root on all machines.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Config;
use super::parse::{ConfigError, nearest, parse_unchecked};
use super::settings::{is_live, live_keys};
use super::shared::hide_tokens;

/// The changed settings by key, such as `write.lock_wait` → `20ms`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Overlay(BTreeMap<String, Value>);

/// The configuration that is in effect, and where its values come from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigView {
    /// The configuration file, as it was when the node started.
    #[schemars(with = "Config")]
    pub file: Value,
    /// The settings that were changed while the node ran. They survive restarts.
    pub changed: Overlay,
    /// The configuration in effect: the file with the changes.
    #[schemars(with = "Config")]
    pub running: Value,
    /// The keys that can be changed without a restart.
    pub live: Vec<String>,
}

/// Why a change was refused. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// One line for each problem, with the key's name.
    #[error("{}", .0.join("; "))]
    Invalid(Vec<String>),
    /// These settings are read only when the node starts.
    #[error(
        "{} cannot be changed while the node runs: change the file, and restart the node; nothing was changed",
        .0.join(", ")
    )]
    NeedsRestart(Vec<String>),
    /// The change cannot go to all nodes before all of them are upgraded.
    #[error("{0}. Until then, --local changes one node")]
    UpgradeUnfinished(litefs_py_base::UpgradeUnfinished),
    /// The cluster has no quorum. The text says whether the change may still take effect.
    #[error("{0}. Without a quorum, --local changes one node")]
    NoQuorum(String),
    /// The change could not be stored.
    #[error("{0}")]
    Failed(String),
}

/// Why the settings cannot be listed, or one of them cannot be set.
#[derive(Debug, thiserror::Error)]
pub enum SettingError {
    #[error("the configuration is not an object")]
    NotAnObject,
    #[error("the configuration cannot be shown: {0}")]
    Serialize(serde_json::Error),
    #[error("unknown key {0:?}")]
    UnknownKey(String),
    #[error("{key}: {why}")]
    Invalid { key: String, why: String },
}

impl ConfigView {
    /// Hides secrets from a client that has only read access.
    pub fn hide_tokens(&mut self) {
        let trees =
            [&mut self.file, &mut self.running].into_iter().filter_map(Value::as_object_mut);
        hide_tokens(trees.flatten().chain(&mut self.changed.0));
    }
}

impl Overlay {
    /// Returns the configuration that results from applying these changes to `file`, the content of the configuration
    /// file.
    ///
    /// # Errors
    /// A change is no longer valid, because another version made it or the file has changed.
    pub fn apply_to(&self, file: &Config) -> Result<Config, ChangeError> {
        let mut config = file.clone();
        let mut problems = Vec::new();
        for (key, value) in &self.0 {
            match set(&config, key, value.clone()) {
                Ok(changed) if is_live(key) => config = changed,
                Ok(_) => problems.push(format!("{key} cannot be changed while the node runs")),
                Err(why) => problems.push(why.to_string()),
            }
        }
        if adds_command(file, &config) {
            cov_mark::hit!(changed_command_is_refused);
            problems.push("notify: only the configuration file can name a command".to_owned());
        }
        if let Err(ConfigError(wrong)) = config.check() {
            problems.extend(wrong.into_iter().map(|problem| problem.message));
        }
        if problems.is_empty() { Ok(config) } else { Err(ChangeError::Invalid(problems)) }
    }

    /// Adds a patch to these changes. Returns the new changes and the resulting configuration.
    ///
    /// # Errors
    /// A key is unknown, a value is invalid, or a setting cannot be changed while the node runs.
    pub fn patched(&self, file: &Config, patch: &Value) -> Result<(Self, Config), ChangeError> {
        let running = self.apply_to(file)?;
        let known = to_json(&running).map_err(|why| ChangeError::Invalid(vec![why.to_string()]))?;
        let Value::Object(patch) = patch else {
            let why = "the body must be an object, such as {\"log\": {\"level\": \"debug\"}}";
            return Err(ChangeError::Invalid(vec![why.to_owned()]));
        };
        // Split the patch into single settings. The running configuration tells which keys exist.
        let mut given = PatchValues::default();
        given.collect("", patch, &known);
        // Try each setting by itself, and sort it into the new overlay, the problems, or those that need a restart.
        let mut overlay = self.clone();
        let mut needs_restart = Vec::new();
        for (key, value) in given.values {
            if value.is_null() {
                overlay.0.remove(&key);
                continue;
            }
            match set(&running, &key, value.clone()) {
                Err(why) => given.problems.push(why.to_string()),
                Ok(_) if is_live(&key) => _ = overlay.0.insert(key, value),
                // A client may send back the whole configuration. Equal values are no change.
                Ok(same) if same == running => {}
                Ok(_) => needs_restart.push(key),
            }
        }
        if !given.problems.is_empty() {
            return Err(ChangeError::Invalid(given.problems));
        }
        // Check the settings together.
        let config = overlay.apply_to(file)?;
        // Refuse a URL that a parser may misread, such as one with a `/` in its password. Only the top-level settings of
        // this patch are checked, so that a URL which is stored already does not block other changes.
        let is_in_patch = |key: &str| patch.get(key).is_some_and(|value| !value.is_null());
        if let Some((key, why)) = config.url_errors().find(|(key, _)| is_in_patch(key)) {
            return Err(ChangeError::Invalid(vec![format!("{key}: {why}")]));
        }
        if needs_restart.is_empty() {
            Ok((overlay, config))
        } else {
            Err(ChangeError::NeedsRestart(needs_restart))
        }
    }

    /// Returns the configuration as the API shows it.
    ///
    /// # Errors
    /// A file path in the configuration is not UTF-8.
    pub fn view(&self, file: &Config, running: &Config) -> Result<ConfigView, SettingError> {
        Ok(ConfigView {
            file: Value::Object(to_json(file)?),
            changed: self.clone(),
            running: Value::Object(to_json(running)?),
            live: live_keys().map(str::to_owned).collect(),
        })
    }

    /// Returns whether the setting with this dotted key has been changed.
    #[must_use]
    pub fn has_changed(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }
}

/// Whether `changed` has a command that the configuration `file` lacks. The node would run it, usually as root, while a
/// change needs no more than the API's socket or a token.
fn adds_command(file: &Config, changed: &Config) -> bool {
    let is_in_file =
        |command| file.notify.iter().any(|receiver| receiver.command.as_ref() == Some(command));
    !changed.notify.iter().filter_map(|receiver| receiver.command.as_ref()).all(is_in_file)
}

/// Flattens a configuration in JSON to its values by their dotted keys. A list is one value.
#[must_use]
pub fn flatten_settings(tree: &Value) -> BTreeMap<String, Value> {
    fn walk(into: &mut BTreeMap<String, Value>, name: &str, value: &Value) {
        match value {
            Value::Object(keys) => {
                for (key, value) in keys {
                    walk(into, &join(name, key), value);
                }
            }
            value => _ = into.insert(name.to_owned(), value.clone()),
        }
    }
    let mut values = BTreeMap::new();
    walk(&mut values, "", tree);
    values
}

/// Returns the dotted key of `key` within the section `name`, which is empty for the top level.
pub(super) fn join(name: &str, key: &str) -> String {
    if name.is_empty() { key.to_owned() } else { format!("{name}.{key}") }
}

/// Converts a configuration to a JSON object.
fn to_json(config: &Config) -> Result<Map<String, Value>, SettingError> {
    match serde_json::to_value(config) {
        Ok(Value::Object(tree)) => Ok(tree),
        Ok(_) => Err(SettingError::NotAnObject),
        Err(error) => Err(SettingError::Serialize(error)),
    }
}

/// The single settings in a patch by their dotted keys, and the problems with its keys.
#[derive(Default)]
struct PatchValues {
    values: Vec<(String, Value)>,
    problems: Vec<String>,
}

impl PatchValues {
    /// Walks the section `name` of a patch beside `known`, the same section of the configuration. A null for a whole
    /// section counts as a null for each of its keys.
    fn collect(&mut self, name: &str, patch: &Map<String, Value>, known: &Map<String, Value>) {
        for (key, value) in patch {
            let full = join(name, key);
            match (known.get(key), value) {
                (None, _) => {
                    let names: Vec<&str> = known.keys().map(String::as_str).collect();
                    self.problems.push(match nearest(key, &names) {
                        Some(near) => {
                            format!("unknown key {full:?}; did you mean {:?}?", join(name, near))
                        }
                        None => format!("unknown key {full:?}; keys here: {}", names.join(", ")),
                    });
                }
                (Some(Value::Object(known)), Value::Object(patch)) => {
                    self.collect(&full, patch, known);
                }
                (Some(Value::Object(known)), Value::Null) => {
                    let nulls = known.keys().map(|key| (key.clone(), Value::Null)).collect();
                    self.collect(&full, &nulls, known);
                }
                (Some(Value::Object(_)), _) => {
                    self.problems.push(format!("{full}: this is a section, not a value"));
                }
                (Some(_), Value::Object(_)) => {
                    self.problems.push(format!("{full}: this is a value, not a section"));
                }
                (Some(_), value) => self.values.push((full, value.clone())),
            }
        }
    }
}

/// Returns a copy of the configuration with one value set. It goes through YAML and the parser of files, so that a
/// value has the same syntax and the same errors as in a file.
fn set(config: &Config, key: &str, value: Value) -> Result<Config, SettingError> {
    // Follow the dotted key to its section, and put the value there.
    let mut tree = to_json(config)?;
    let mut here = &mut tree;
    let mut parts = key.split('.').peekable();
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            here.insert(part.to_owned(), value);
            break;
        }
        match here.get_mut(part) {
            Some(Value::Object(section)) => here = section,
            _ => return Err(SettingError::UnknownKey(key.to_owned())),
        }
    }
    let invalid = |why| SettingError::Invalid { key: key.to_owned(), why };
    let text = serde_saphyr::to_string(&tree).map_err(|error| invalid(error.to_string()))?;
    parse_unchecked(&text).map_err(|ConfigError(problems)| {
        let why = problems.into_iter().next().map(|problem| problem.message);
        invalid(why.unwrap_or_default())
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::{LogLevel, example};
    use super::*;
    use std::time::Duration;

    fn patched(patch: &Value) -> Result<(Overlay, Config), ChangeError> {
        Overlay::default().patched(&example(), patch)
    }

    fn invalid(patch: &Value) -> String {
        match patched(patch) {
            Err(ChangeError::Invalid(problems)) => problems.join("; "),
            other => panic!("{patch}: {other:?}"),
        }
    }

    #[test]
    fn a_change_is_stored_shown_and_undone() {
        let file = example();
        let patch = json!({"write": {"lock_wait": "20ms"}, "log": {"level": "debug"}});
        let (overlay, running) = patched(&patch).unwrap();
        assert_eq!(running.write.lock_wait, Duration::from_millis(20));
        assert_eq!(running.log.level, LogLevel::Debug);
        assert_eq!(running.write.commit_timeout, file.write.commit_timeout);
        let view = overlay.view(&file, &running).unwrap();
        assert_eq!(view.changed.0["write.lock_wait"], "20ms");
        assert_eq!(view.file["write"]["lock_wait"], "50ms");
        assert_eq!(view.running["write"]["lock_wait"], "20ms");
        let kept = serde_json::to_string(&overlay).unwrap();
        assert_eq!(
            serde_json::from_str::<Overlay>(&kept).unwrap().apply_to(&file).unwrap(),
            running
        );
        let (overlay, _) = overlay.patched(&file, &json!({"log": {"level": null}})).unwrap();
        assert!(!overlay.has_changed("log.level") && overlay.has_changed("write.lock_wait"));
        let (overlay, running) = overlay.patched(&file, &json!({"write": null})).unwrap();
        assert_eq!((overlay, running), (Overlay::default(), file.clone()));
        let all = view.running;
        assert!(
            patched(&all).unwrap().0.has_changed("write.lock_wait"),
            "a whole one is no restart"
        );
    }

    #[test]
    fn every_live_setting_can_be_changed() {
        let values = json!({
            "api": {"expose_metrics": true},
            "backup": {
                "drill_changed_interval": "1h",
                "drill_interval": "1h", "exclude": ["cache*"], "interval": "5s", "keep": "1h",
                "keep_daily": 1, "keep_monthly": 1, "keep_weekly": 1,
                "targets": [{"url": "file:///mnt/backup"}],
            },
            "heartbeat": "https://hc.example/ping",
            "log": {"level": "trace"},
            "notify": [{"ntfy": "https://ntfy.example/topic"}],
            "raft": {"log_purge_bytes": "2MiB"},
            "wal_warn_bytes": "1GiB",
            "webhooks": [{"url": "http://127.0.0.1:8000/hook"}],
            "write": {"commit_timeout": "3s", "lock_wait": "1ms", "unlink_timeout": "1s"},
        });
        let (overlay, running) = patched(&values).unwrap();
        for key in live_keys() {
            assert!(overlay.has_changed(key), "{key}");
            let value = flatten_settings(&overlay.view(&example(), &running).unwrap().running);
            assert_ne!(value[key], flatten_settings(&json!(example()))[key], "{key}");
        }
    }

    #[test]
    fn an_invalid_patch_names_its_problem() {
        assert_eq!(
            invalid(&json!({"write": {"lock_wiat": "1s"}})),
            "unknown key \"write.lock_wiat\"; did you mean \"write.lock_wait\"?"
        );
        assert!(invalid(&json!({"qqq": 1})).starts_with("unknown key \"qqq\"; keys here: "));
        assert_eq!(
            invalid(&json!({"log": {"level": "infoo"}})),
            "log.level: unknown value \"infoo\"; did you mean \"info\"?"
        );
        assert!(invalid(&json!({"write": {"lock_wait": "5"}})).contains("is not a duration"));
        assert!(invalid(&json!({"write": {"lock_wait": 5}})).starts_with("write.lock_wait: "));
        assert!(invalid(&json!({"write": {"lock_wait": {"a": 1}}})).contains("not a section"));
        assert!(invalid(&json!({"write": 1})).contains("a section, not a value"));
        assert!(invalid(&json!({"write": {"lock_wait": "2s"}})).contains("at most 1s"));
        for patch in [json!(null), json!([]), json!("x")] {
            assert!(invalid(&patch).contains("an object"));
        }
        let both = invalid(&json!({"mount": {"pth": 1}, "log": {"level": 1}}));
        assert_eq!(both.matches("; did you").count(), 1);
        assert!(both.contains("log.level: "), "{both}");
    }

    #[test]
    fn a_change_cannot_make_the_node_run_a_command() {
        cov_mark::check!(changed_command_is_refused);
        let run = |argument: &str| json!({"notify": [{"command": ["/bin/echo", argument]}]});
        assert_eq!(invalid(&run("a")), "notify: only the configuration file can name a command");
        let notify = serde_json::from_value(run("a")["notify"].take()).unwrap();
        let file = Config { notify, ..example() };
        assert!(Overlay::default().patched(&file, &run("a")).is_ok());
        assert!(Overlay::default().patched(&file, &run("b")).is_err());
    }

    #[test]
    fn neither_a_view_nor_an_error_shows_the_url_of_a_receiver() {
        let patch =
            json!({"notify": [{"slack": "https://h/SECRET"}], "heartbeat": "https://h/SECRET"});
        let (overlay, running) = patched(&patch).unwrap();
        let mut view = overlay.view(&running, &running).unwrap();
        view.hide_tokens();
        assert_eq!(json!(view).to_string().matches("https://h/***").count(), 6);
        let url = "https://h/SECRET";
        for (notify, why) in [
            (json!([{"ntfy": "h/SECRET"}]), "write http://"),
            (json!([{"ntfy": url}, {"json": url}]), "named twice"),
            (json!([{"ntfy": url, "json": url}]), "exactly one"),
            (json!([{"ntfy": "/litefs/url"}]), "inside the mount"),
        ] {
            let said = invalid(&json!({ "notify": notify }));
            assert!(said.contains(why) && !said.contains("SECRET"), "{said}");
        }
    }

    #[test]
    fn a_url_that_would_be_misread_is_refused_but_a_stored_one_spoils_no_other_change() {
        let url = "https://me:a/b@host/topic";
        assert!(invalid(&json!({ "heartbeat": url })).contains("percent-encode"));
        let stored = Overlay([("heartbeat".to_owned(), json!(url))].into());
        stored.patched(&example(), &json!({"log": {"level": "warn"}})).unwrap();
    }

    #[test]
    fn a_setting_that_needs_a_restart_is_refused() {
        let patch = json!({"mount": {"path": "/x"}, "log": {"level": "warn"}, "members": []});
        let Err(ChangeError::NeedsRestart(keys)) = patched(&patch) else { panic!() };
        assert_eq!(keys, ["members", "mount.path"]);
        let stale = Overlay([("mount.path".to_owned(), json!("/x"))].into());
        assert!(stale.apply_to(&example()).is_err());
    }
}
