//! Helpers for settings that leave the node: digests with which the nodes compare them, patches, and the hiding of
//! secrets.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Config, Format, SecretUrl};
use litefs_py_base::hex;

/// A part of a URL's path that is at least this long is taken for a token.
const TOKEN_BYTES_MIN: usize = 16;

/// Returns a digest of each setting that has to be equal on all nodes. The paths of secrets may differ.
pub fn shared_digests(config: &Config) -> BTreeMap<String, String> {
    let backup = &config.backup;
    let targets = backup.targets.iter().map(|one| json!([one.url, one.key_file.is_some()]));
    let webhooks = config
        .webhooks
        .iter()
        .map(|one| json!([one.url, one.databases, one.types, one.secret_file.is_some()]));
    let values = [
        ("backup.targets", targets.collect()),
        ("backup.exclude", json!(backup.exclude)),
        ("backup.interval", json!(backup.interval)),
        ("backup.keep", json!(backup.keep)),
        ("backup.keep_daily", json!(backup.keep_daily)),
        ("backup.keep_weekly", json!(backup.keep_weekly)),
        ("backup.keep_monthly", json!(backup.keep_monthly)),
        ("backup.drill_interval", json!(backup.drill_interval)),
        ("backup.drill_changed_interval", json!(backup.drill_changed_interval)),
        ("webhooks", webhooks.collect()),
        ("notify", json!(config.notify)),
        ("heartbeat", json!(config.heartbeat)),
        ("mount.files", json!(config.has_files())),
    ];
    let digest = |(key, value): (&str, Value)| {
        (key.to_owned(), hex(&Sha256::digest(value.to_string())[..8]))
    };
    values.map(digest).into()
}

/// Returns the JSON merge patch that sets one dotted key.
pub fn patch_of(key: &str, value: Value) -> Value {
    key.rsplit('.').fold(value, |value, key| json!({ key: value }))
}

/// Returns the URL of a webhook without what may be a token: the values of its query, and long parts of its path. Four
/// digits of a hash tell URLs apart that differ only there.
pub fn without_tokens(url: &str) -> String {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let parts = address.split('/').enumerate();
    let parts =
        parts.map(|(at, part)| if at > 2 && part.len() >= TOKEN_BYTES_MIN { "***" } else { part });
    let mut shown = parts.collect::<Vec<_>>().join("/");
    for (at, option) in query.split('&').filter(|option| !option.is_empty()).enumerate() {
        shown.push(if at == 0 { '?' } else { '&' });
        shown.extend(option.find('=').and_then(|end| option.get(..=end)));
        shown.push_str("***");
    }
    if shown == url { shown } else { format!("{shown}#{}", hex(&Sha256::digest(url)[..2])) }
}

/// Hides the secrets in URLs and commands. `settings` are the keys and values at the top level of a configuration.
pub fn hide_tokens<'a>(settings: impl IntoIterator<Item = (&'a String, &'a mut Value)>) {
    for (key, value) in settings {
        match (key.as_str(), value) {
            ("webhooks" | "notify", Value::Array(entries)) => {
                hide_tokens(entries.iter_mut().filter_map(Value::as_object_mut).flatten());
            }
            ("url", Value::String(url)) => *url = without_tokens(url),
            (key, Value::String(url))
                if key == "heartbeat" || Format::ALL.map(Format::key).contains(&key) =>
            {
                *url = SecretUrl(url.clone()).to_string();
            }
            // Its arguments may have a password.
            ("command", Value::Array(words)) => {
                words.iter_mut().skip(1).for_each(|word| *word = "***".into());
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::without_tokens;

    #[test]
    fn tokens_in_a_url_are_hidden() {
        for (url, shown) in [
            (
                "https://a-host-with-a-long-name.example/hook",
                "https://a-host-with-a-long-name.example/hook",
            ),
            ("http://h/hook?token=SECRET&SECRET", "http://h/hook?token=***&***"),
            ("https://h/services/T01/SECRETSECRETSECRET", "https://h/services/T01/***"),
        ] {
            assert_eq!(without_tokens(url).split('#').next(), Some(shown));
        }
        assert_ne!(without_tokens("http://h/?token=a"), without_tokens("http://h/?token=b"));
    }
}
