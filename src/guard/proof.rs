//! Remembers that a revision of a definition has had a steady instance on this machine. That is kept in its installation, so
//! a machine that is set up anew has to prove itself again.

use std::fs;
use std::path::PathBuf;

use super::settings::Settings;

const FILE: &str = "proven";

fn record(settings: &Settings) -> Option<(PathBuf, &String)> {
    Some((settings.installation.as_ref()?.directory.join(FILE), settings.version.as_ref()?))
}

pub fn exists(settings: &Settings) -> bool {
    record(settings)
        .is_some_and(|(path, revision)| fs::read_to_string(path).is_ok_and(|it| it == *revision))
}

/// Blocks.
pub fn store(settings: &Settings) {
    if let Some((path, revision)) = record(settings).filter(|_| !exists(settings))
        && let Err(error) = fs::write(&path, revision)
    {
        tracing::warn!("cannot write {}: {error}", path.display());
    }
}
