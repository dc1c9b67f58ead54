//! Reads what releases up to 0.4.0 wrote, and converts it to today's format. Their JSON files have no checksum, so they
//! are recognised by their first field, and checked as far as their content allows.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::json_file::parse;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::DatabaseName;

/// Parses an old revision of the catalog, and adds the fields that it lacks. Returns `None` if this is not one.
pub fn revision<T: DeserializeOwned>(
    target: &Target,
    path: &str,
    json: &[u8],
) -> Result<Option<T>, BackupError> {
    if !json.starts_with(b"{\"format\":1,") && !json.starts_with(b"{\"format\":2,") {
        return Ok(None);
    }
    let mut revision: Value = parse(target, path, json)?;
    fill(revision.pointer_mut("/summary"), "addresses", json!([]));
    fill(revision.pointer_mut("/summary"), "drill_cursor", json!({"newest": 0, "sampled": 0}));
    fill(revision.pointer_mut("/summary/drill"), "index", json!(0));
    let histories = revision.get_mut("databases").and_then(Value::as_object_mut);
    for history in histories.into_iter().flat_map(|all| all.values_mut()) {
        for line in history.get_mut("lines").and_then(Value::as_array_mut).into_iter().flatten() {
            fill(Some(line), "has_blocks", json!(false));
        }
    }
    serde_json::from_value(revision).map(Some).map_err(|error| target.damaged(path, error))
}

fn fill(object: Option<&mut Value>, field: &str, default: Value) {
    if let Some(object) = object.and_then(Value::as_object_mut) {
        object.entry(field).or_insert(default);
    }
}

/// Parses an old moment (restore point), which has no link to the one before it. Returns `None` if this is not one.
pub fn moment<T: DeserializeOwned>(
    target: &Target,
    path: &str,
    json: &[u8],
) -> Result<Option<T>, BackupError> {
    json.starts_with(b"{\"time_ms\":").then(|| parse(target, path, json)).transpose()
}

/// Fails if an old moment names a database that the catalog does not know. That is a wrong bit in the name, and a
/// restore would take the real database for an empty file.
pub fn check_names<'a>(
    target: &Target,
    path: &str,
    mut names: impl Iterator<Item = &'a DatabaseName>,
    is_known: impl Fn(&DatabaseName) -> bool,
) -> Result<(), BackupError> {
    names.find(|name| !is_known(name)).map_or(Ok(()), |name| {
        Err(target.damaged(path, format!("it names {name}, which the catalog lacks")))
    })
}

/// Whether this is the path of a base that has a random number in place of its hash.
pub fn is_base(path: &str) -> bool {
    path.rsplit_once("/base-").is_some_and(|(_, number)| number.len() == 16)
}
