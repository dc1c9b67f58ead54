//! Generates the reference page of the configuration, docs/reference/configuration.md.
//!
//! schemars turns [`Config`] into a JSON schema, in which the doc comments of the fields are the descriptions.
//! [`manual`] walks that schema, and writes a Markdown table for each section of the file. `litefs-py config docs`
//! prints the page, and a test fails if the stored one differs.

use std::fmt::Write as _;

use serde_json::Value;

use super::units::{DURATION_PATTERN, MODE_PATTERN, SIZE_PATTERN, TIMEOUT_PATTERN};
use super::{Config, Member, live_keys, show};

/// The sections of the file in the order of the page. The empty name is the top level.
const SECTIONS: [&str; 16] = [
    "",
    "node",
    "members",
    "mount",
    "mesh",
    "mesh.tls",
    "api",
    "raft",
    "write",
    "litefs",
    "litefs.before_exec",
    "backup",
    "backup.targets",
    "webhooks",
    "notify",
    "log",
];

/// Returns the JSON schema of the configuration file.
#[must_use]
pub fn schema() -> Value {
    let settings = schemars::generate::SchemaSettings::draft2020_12().with(|settings| {
        settings.inline_subschemas = true;
    });
    settings.into_generator().into_root_schema_for::<Config>().to_value()
}

/// Returns the configuration of the first node of a three-node cluster, with every default.
#[must_use]
pub fn example() -> Config {
    let members = (1..=3)
        .map(|id| Member { id, name: format!("n{id}"), address: format!("10.0.0.{id}:4321") })
        .collect();
    Config { bootstrap: true, ..Config::new("app", 1, members) }
}

/// Returns the reference page, in Markdown.
#[must_use]
pub fn manual() -> String {
    let schema = schema();
    // These are the keys that can be changed while the node runs. They replace the word LIVE in the text below.
    let live = live_keys().map(|key| format!("`{key}`")).collect::<Vec<_>>().join(", ");
    let mut page = "# Configuration\n\n\
         <!-- Made by `litefs-py config docs` from the doc comments in src/config/types.rs. \
         Do not edit. -->\n\n\
         The configuration is the YAML file `/etc/litefs-py/config.yml`. An unknown key is an error, which names the nearest \
         known key. If the file is invalid, the node exits with code 78.\n\n\
         - `litefs-py config check` checks a file, and opens the secrets that it names.\n\
         - `litefs-py config show` prints it with all defaults, and `litefs-py config schema` prints its JSON schema.\n\
         - `litefs-py config set KEY VALUE` changes a setting while the node runs. `null` undoes the change.\n  \
         `backup.*`, `webhooks`, `notify` and `heartbeat` change on all nodes, unless you add `--local`.\n\
         - `litefs-py config diff` shows what differs from the file.\n\n\
         `config set` and `PATCH /config` can change LIVE. Such a change is stored in the data directory and survives \
         restarts. The configuration file is never rewritten.\n\n\
         A *duration* is made of numbers with the units `us`, `ms`, `s`, `m`, `h`, `d` and `w`: `50ms`, `1.5h`, `1h30m`, \
         `30 days`. A *size* is a number and one of `B`, `KiB`, `MiB`, `GiB`, `TiB`: `64MiB`. `M` means the same as `MiB`, \
         and `MB` is a million bytes.\n"
        .replace("LIVE", &live);
    for name in SECTIONS {
        section(&mut page, &schema, name);
    }
    page.push_str("\n## Every default\n\n```yaml\n");
    page.push_str(&show(&example()).unwrap_or_default());
    page.push_str("```\n");
    page
}

/// Returns the schema of a section, or for a list that of its items. `mesh.tls` is the property `tls` of the property
/// `mesh`.
fn find<'a>(schema: &'a Value, name: &str) -> Option<&'a Value> {
    let mut here = schema;
    for part in name.split('.').filter(|part| !part.is_empty()) {
        here = here.get("properties")?.get(part)?;
        here = here.get("items").unwrap_or(here);
    }
    Some(here)
}

/// Appends the heading and the table of the section `name` to the page.
fn section(page: &mut String, schema: &Value, name: &str) {
    let Some(here) = find(schema, name) else { return };
    let title = if name.is_empty() { "The file" } else { name };
    let _ = write!(page, "\n## {title}\n");
    page.push_str("\n| key | type | default | meaning |\n|---|---|---|---|\n");
    let required: Vec<&str> = here
        .get("required")
        .and_then(Value::as_array)
        .map_or_default(|keys| keys.iter().filter_map(Value::as_str).collect());
    for (key, property) in here.get("properties").and_then(Value::as_object).into_iter().flatten() {
        let default = match property.get("default") {
            _ if required.contains(&key.as_str()) => "required".to_owned(),
            Some(Value::Object(_)) => "see below".to_owned(),
            Some(Value::Null) | None => "none".to_owned(),
            Some(Value::String(text)) => format!("`{text}`"),
            Some(other) => format!("`{other}`"),
        };
        let _ = writeln!(
            page,
            "| `{key}` | {} | {default} | {}{} |",
            type_of(property),
            description(property),
            choices(property)
        );
    }
}

/// Returns the description of a setting as one line.
fn description(schema: &Value) -> String {
    let text = schema.get("description").and_then(Value::as_str).unwrap_or_default();
    text.replace('\n', " ")
}

/// Returns the name of a setting's type for the reader. Durations, sizes and modes are strings that their patterns
/// identify.
fn type_of(schema: &Value) -> &str {
    let pattern = schema.get("pattern").and_then(Value::as_str);
    let named = match schema.get("type") {
        Some(Value::String(name)) => Some(name.as_str()),
        Some(Value::Array(names)) => names.iter().filter_map(Value::as_str).find(|n| *n != "null"),
        _ => None,
    };
    match (pattern, named) {
        (Some(DURATION_PATTERN), _) => "duration",
        (Some(TIMEOUT_PATTERN), _) => "duration or `never`",
        (Some(SIZE_PATTERN), _) => "size",
        (Some(MODE_PATTERN), _) => "file mode",
        (_, Some("boolean")) => "true or false",
        (_, Some("integer")) => "number",
        (_, Some("array")) => "list",
        (_, Some("object")) => "section",
        (_, Some("string")) if schema.get("enum").is_none() => "text",
        _ => "choice",
    }
}

/// Lists the values of an enumeration with their meanings. It is empty for any other type.
fn choices(schema: &Value) -> String {
    let mut text = String::new();
    for choice in schema.get("oneOf").and_then(Value::as_array).into_iter().flatten() {
        let value = choice.get("const").and_then(Value::as_str).unwrap_or_default();
        let _ = write!(text, "<br>`{value}`: {}", description(choice));
    }
    text
}
