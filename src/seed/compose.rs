//! Finds those mistakes of a Compose project that would keep a machine from adding it, as far as that needs no Docker.
//! It skips values with variables, and the files that the project includes or extends.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::error::{SeedError, failed};
use litefs_py_base::{config, text};
use litefs_py_guard::{belongs_to_the_machine, normalize};

fn read(file: &Path) -> Result<Vec<Value>, SeedError> {
    let wrong = |why: String| SeedError::Input(format!("{}: {why}", file.display()));
    let bytes = std::fs::read(file).map_err(failed("read", file))?;
    let text = text::decode(&bytes).map_err(|error| wrong(error.to_string()))?;
    config::parse_documents(&text).map_err(|error| wrong(error.to_string()))
}

/// The items of a list, or a single value.
fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) => items,
        Value::Null => &[],
        one => std::slice::from_ref(one),
    }
}

/// The target of an entry of `volumes`, with its source and whether it is writable.
fn volume(entry: &Value) -> Option<(&str, (&str, bool))> {
    let Some(short) = entry.as_str() else {
        return Some((
            entry["target"].as_str()?,
            (entry["source"].as_str()?, entry["read_only"] != true),
        ));
    };
    let mut parts = short.split(':');
    let (source, target) = (parts.next()?, parts.next()?);
    Some((target, (source, !parts.any(|modes| modes.split(',').any(|mode| mode == "ro")))))
}

/// `root` is the project's directory, and `choices` has the values of `replicate` and `local`.
pub fn check(files: &[PathBuf], root: &Path, choices: &[&String]) -> Result<(), SeedError> {
    let documents = files.iter().map(|file| read(file)).collect::<Result<Vec<_>, _>>()?.concat();
    let refuse = |why: String| Err(SeedError::Input(format!("{}: {why}", files[0].display())));
    // Compose merges the files by the names of the services, and their volumes by their targets.
    let mut services: BTreeMap<&String, Vec<&Value>> = BTreeMap::new();
    for (name, part) in documents.iter().filter_map(|it| it["services"].as_object()).flatten() {
        services.entry(name).or_default().push(part);
    }
    let includes = documents.iter().any(|it| !it["include"].is_null());
    if services.is_empty() && !includes {
        return refuse("it has no services".into());
    }
    let is_special = |volume: &Value| {
        let has_options =
            volume["driver_opts"].is_object() && volume["driver_opts"]["type"] != "tmpfs";
        volume["external"] == true
            || has_options
            || volume["driver"].as_str().is_some_and(|it| it != "local")
    };
    let mut names = BTreeSet::new();
    for (service, parts) in services {
        let values = |key: &'static str| parts.iter().flat_map(move |part| items(&part[key]));
        if !includes
            && ["image", "build", "extends", "provider"]
                .iter()
                .all(|key| values(key).next().is_none())
        {
            return refuse(format!("the service {service} has neither image nor build"));
        }
        let required = values("env_file").filter(|it| it["required"] != false);
        for file in required
            .filter_map(|it| it.as_str().or(it["path"].as_str()))
            .filter(|it| !it.contains('$'))
        {
            let path = normalize(&root.join(file));
            if !file.starts_with('/') && (!path.starts_with(root) || !path.exists()) {
                return refuse(format!(
                    "the env_file {file} of {service} is not in the project's directory"
                ));
            }
        }
        for (source, is_writable) in
            values("volumes").filter_map(volume).collect::<BTreeMap<_, _>>().into_values()
        {
            let is_chosen = choices.iter().any(|choice| Path::new(source).starts_with(choice));
            let needs_choice = if source.contains('$') {
                false
            } else if source.starts_with('/') {
                !belongs_to_the_machine(Path::new(source))
            } else if source.starts_with(['.', '~']) {
                if source.starts_with('~') || !normalize(&root.join(source)).starts_with(root) {
                    return refuse(format!(
                        "{source} of {service} is outside the project's directory; move it there"
                    ));
                }
                false
            } else {
                names.insert(source);
                documents.iter().any(|it| is_special(&it["volumes"][source]))
            };
            if needs_choice && is_writable && !is_chosen {
                return refuse(format!(
                    "{service} can write to {source}; list it under replicate to move it with the application, or under \
                     local to leave it on each machine"
                ));
            }
        }
    }
    let is_declared = |name: &str| {
        names.contains(name) || documents.iter().any(|it| it["volumes"].get(name).is_some())
    };
    match choices.iter().find(|choice| !includes && !choice.contains('/') && !is_declared(choice)) {
        Some(unknown) => refuse(format!(
            "it has no volume {unknown}; write a directory with a slash, as in ./data"
        )),
        None => Ok(()),
    }
}
