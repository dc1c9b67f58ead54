//! Converts between the YAML text of a configuration file and [`Config`].
//!
//! Most of this file is about the errors, which an operator has to be able to act on. It rewords the parser's messages,
//! suggests the nearest key for a misspelled one, and points out invisible characters that came with pasted text. Other
//! crates use [`parse_yaml`] to get the same messages for their own YAML files.

use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Config;

/// The largest configuration, in bytes.
const MAX_LEN: usize = 1 << 20;

/// The problems of a configuration, at least one. Each is shown on one line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigError(pub Vec<Problem>);

/// One problem of a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    /// The line and the column, counted from 1. It is `None` if the problem has no single place in the text.
    pub at: Option<(u64, u64)>,
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.at {
            Some((line, column)) => write!(f, "line {line}, column {column}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// Parses a configuration and checks it.
///
/// # Errors
/// The text is not YAML, a key is unknown (the message has the nearest known one), a value has the wrong type, or
/// [`Config::check`] finds a problem.
pub fn parse(text: &str) -> Result<Config, ConfigError> {
    let config = parse_unchecked(text)?;
    config.check()?;
    Ok(config)
}

/// Parses a configuration without checking it.
pub fn parse_unchecked(text: &str) -> Result<Config, ConfigError> {
    parse_yaml(text)
}

/// Parses YAML of any shape.
pub fn parse_value(text: &str) -> Result<Value, ConfigError> {
    parse_yaml(text)
}

/// Returns an error with a single problem.
fn single_problem(at: Option<(u64, u64)>, message: String) -> ConfigError {
    ConfigError(vec![Problem { at, message }])
}

/// Parses YAML. Errors name the line and say what to change.
///
/// The parser is compiled anew for each type in each crate that calls this. So call it in one function for each type.
pub fn parse_yaml<T: DeserializeOwned>(text: &str) -> Result<T, ConfigError> {
    if text.len() > MAX_LEN {
        return Err(single_problem(
            None,
            format!("the configuration is longer than {MAX_LEN} bytes"),
        ));
    }
    let options = serde_saphyr::options! { with_snippet: false };
    serde_saphyr::from_str_with_options(text, options).map_err(|error| {
        // Line 0 means that the parser does not know the place.
        let location = error.location().filter(|location| location.line() > 0);
        let line = location
            .and_then(|location| text.lines().nth(usize::try_from(location.line()).ok()? - 1));
        // A character that came with pasted text explains the error better than the parser can.
        let pasted = line.and_then(explain_pasted).map(str::to_owned);
        single_problem(
            location.map(|location| (location.line(), location.column())),
            pasted.unwrap_or_else(|| explain(&error)),
        )
    })
}

/// Parses all documents of a YAML file that another program defines, such as a Compose file. It may have any number of
/// aliases for each anchor.
pub fn parse_documents(text: &str) -> Result<Vec<Value>, ConfigError> {
    let budget = serde_saphyr::budget! { enforce_alias_anchor_ratio: false };
    let options = serde_saphyr::options! { with_snippet: false, budget: budget };
    serde_saphyr::from_str_multiple_with_options::<Value, Vec<_>>(text, options)
        .map_err(|error| single_problem(None, error.to_string()))
}

/// Returns an explanation if the line has characters that were copied from an editor, a web page or a chat, and that
/// users do not notice.
fn explain_pasted(line: &str) -> Option<&'static str> {
    // Leave out a comment at the end of the line.
    let code = line.split(" #").next().unwrap_or(line);
    let indent = code.len() - code.trim_start().len();
    if line.trim_start().starts_with("```") {
        Some(
            "``` marks code on a web page, and is not part of the configuration: remove such lines",
        )
    } else if code.contains('\u{a0}') {
        Some(
            "this line has a no-break space, which YAML does not treat as a space: write plain spaces",
        )
    } else if code.get(..indent).is_some_and(|indent| indent.contains('\t')) {
        Some("this line begins with a tab: indent with spaces")
    } else {
        None
    }
}

/// Formats a configuration as YAML with every key, which [`parse`] can read again.
///
/// # Errors
/// When a path is not UTF-8.
pub fn show(config: &Config) -> Result<String, serde_saphyr::ser::Error> {
    serde_saphyr::to_string(config)
}

/// Formats only the required keys and those that differ from the defaults, as a user would write them.
///
/// # Errors
/// When a path is not UTF-8.
pub fn show_changed(config: &Config) -> Result<String, ShowError> {
    let defaults = Config::new("", 0, Vec::new());
    let mut changed = serde_json::to_value(config)?;
    remove_equal(&mut changed, &serde_json::to_value(&defaults)?);
    Ok(serde_saphyr::to_string(&changed)?)
}

/// Why a configuration cannot be written as text.
#[derive(Debug, thiserror::Error)]
pub enum ShowError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Yaml(#[from] serde_saphyr::ser::Error),
}

/// Removes from `value` the keys that have the same value in `defaults`, and the sections that this leaves empty.
fn remove_equal(value: &mut Value, defaults: &Value) {
    let Some(keys) = value.as_object_mut() else { return };
    let Some(defaults) = defaults.as_object() else { return };
    keys.retain(|key, value| {
        let default = defaults.get(key);
        if let Some(default) = default {
            remove_equal(value, default);
        }
        let is_empty_section = value.as_object().is_some_and(serde_json::Map::is_empty);
        Some(&*value) != default && !is_empty_section
    });
}

/// Rewords an error of the parser for the user. The line and the column are left out, because they are shown separately.
fn explain(error: &serde_saphyr::Error) -> String {
    use serde_saphyr::Error as E;
    match error {
        E::SerdeUnknownField { field, expected, .. } => {
            unknown("key", field, expected, "keys here")
        }
        E::SerdeUnknownVariant { variant, expected, .. } => {
            unknown("value", variant, expected, "values here")
        }
        E::SerdeMissingField { field, .. } => format!("the key {field:?} is missing"),
        E::DuplicateMappingKey { key: Some(key), .. } => {
            format!("the key {key:?} appears twice")
        }
        E::Message { msg, .. } => msg.clone(),
        E::SerdeInvalidType { unexpected, expected, .. }
        | E::SerdeInvalidValue { unexpected, expected, .. } => {
            format!("{unexpected} where {expected} is expected")
        }
        E::InvalidScalar { ty, .. } => format!("this is not a valid {ty}"),
        E::Unexpected { expected: "mapping start", .. } => {
            "a section is expected here, with keys of its own".to_owned()
        }
        E::Unexpected { expected: "sequence start", .. } => {
            "a list is expected here, such as [a, b]".to_owned()
        }
        E::Unexpected { expected, .. } => format!("expected {expected}"),
        E::NullIntoString { .. } => {
            "a value is missing here; remove the line to use the default".to_owned()
        }
        E::Eof { .. } => "the configuration is empty, or ends too early".to_owned(),
        E::AliasError { error, .. } | E::WithSnippet { error, .. } => explain(error),
        other => other.to_string().lines().next().unwrap_or("this is not YAML").to_owned(),
    }
}

/// Returns the message for an unknown key or value, as `what` says. It suggests a known one, or lists them all after
/// `label`.
fn unknown(what: &str, name: &str, known: &[&str], label: &str) -> String {
    match nearest(name, known) {
        Some(near) => format!("unknown {what} {name:?}; did you mean {near:?}?"),
        None => format!("unknown {what} {name:?}; {label}: {}", known.join(", ")),
    }
}

/// Returns the most similar known name, if no more than about a third of it differs.
pub(super) fn nearest<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    // A much longer name is similar to none, and comparing it would take long.
    if name.len() > 64 {
        return None;
    }
    // In this edit distance, swapping two neighbouring characters counts as one change.
    let (distance, near) = known.iter().map(|key| (strsim::osa_distance(name, key), *key)).min()?;
    (distance <= 1 + name.chars().count().max(near.len()) / 3).then_some(near)
}
