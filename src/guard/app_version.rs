//! Checks `--app-version` for an added service or command, whose program each machine has for itself.
//!
//! The leader compares the guards of an added application only by the revision of its definition, which is the same
//! everywhere. So each machine keeps the version that root has stated on it in a local file. The application's
//! directory has the highest one that has run, and a restore takes that back with the data. All functions here block
//! the calling thread.
//!
//! # Rules
//!
//! - **No older version runs on the data.** With `--app-version`, an added application runs only on a machine whose
//!   stated version is at least the highest that has run on its data. Without this, a standby's older Synapse starts on
//!   a database that a newer one has migrated.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::error::{GuardError, failed};
use super::settings::Settings;
use super::tree::unless_removed;
use litefs_py_base::app_version::is_older;
use litefs_py_base::durable;

/// This file in the application's directory has the highest version that has run.
pub const RECORD_FILE: &str = "version.json";

/// Reads a file with a version. Returns `None` if it is missing.
fn read(path: &Path) -> Result<Option<String>, GuardError> {
    let read = || {
        unless_removed(fs::read(path))?.map(|bytes| Ok(serde_json::from_slice(&bytes)?)).transpose()
    };
    read().map_err(failed("read", path))
}

/// Stores a version in a file, durably.
pub fn write(path: &Path, version: &str) -> io::Result<()> {
    durable::write(path, &serde_json::to_vec(version)?)
}

/// Fails unless this machine's version may run on the data. If [`RECORD_FILE`] has to be updated, it returns that
/// file's path and the version.
fn unrecorded(settings: &Settings) -> Result<Option<(PathBuf, String)>, GuardError> {
    let Some(file) = settings.installation.as_ref().and_then(|it| it.version_file.as_ref()) else {
        return Ok(None);
    };
    let command = format!("litefs-py app update {} --app-version", settings.name);
    let Some(own) = read(file)? else {
        return Err(GuardError::Obstacle(format!(
            "its version is unknown; state it there with {command}"
        )));
    };
    let record = settings.app_directory().join(RECORD_FILE);
    match read(&record)? {
        Some(last) if last == own => Ok(None),
        Some(last) if is_older(&own, &last) => Err(GuardError::Obstacle(format!(
            "its version {own} is older than {last}, which has run; upgrade it, and state that there with {command}"
        ))),
        _ => Ok(Some((record, own))),
    }
}

/// Fails if this machine's version is unknown, or older than one that has run.
pub fn check(settings: &Settings) -> Result<(), GuardError> {
    unrecorded(settings).map(drop)
}

/// Like [`check`], and then records this machine's version. Call it on the machine that runs the application.
pub fn record(settings: &Settings) -> Result<(), GuardError> {
    let Some((record, own)) = unrecorded(settings)? else { return Ok(()) };
    write(&record, &own).map_err(failed("write", &record))
}
