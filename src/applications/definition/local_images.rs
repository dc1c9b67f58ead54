//! The images of an application on one machine: those that it needs are fetched, and those of expired releases are removed.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::project_copy::PinnedImage;
use super::{Definition, Store};
use litefs_py_base::durable;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tool::{self, docker};

/// This file of an installation has the references of the images that it has brought to the machine.
const RECORD_FILE: &str = "images.json";

fn id_of(name: &str) -> Option<String> {
    docker(&["image", "inspect", "--format={{.Id}}", name]).ok()
}

fn recorded(installation: &Path) -> BTreeSet<String> {
    let bytes = fs::read(installation.join(RECORD_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

fn change_record(
    installation: &Path,
    change: impl FnOnce(&mut BTreeSet<String>),
) -> Result<(), GuardError> {
    let before = recorded(installation);
    let mut after = before.clone();
    change(&mut after);
    if after == before {
        return Ok(());
    }
    let write = || durable::write(&installation.join(RECORD_FILE), &serde_json::to_vec(&after)?);
    write().map_err(failed("write to", installation))
}

/// Notes the images of a definition that is or was installed, so that they are removed in the end.
pub(super) fn record(definition: &Definition, installation: &Path) -> Result<(), GuardError> {
    change_record(installation, |all| {
        all.extend(definition.images().map(|it| it.reference.clone()));
    })
}

/// Pulls or loads the images that this machine lacks.
pub(super) fn fetch(
    definition: &Definition,
    store: &Store,
    installation: &Path,
) -> Result<(), GuardError> {
    record(definition, installation)?;
    for PinnedImage { name, reference, archive } in definition.images() {
        if id_of(reference).is_none() {
            tracing::info!("fetching the image {name}");
            let mut command = tool::command("docker");
            match archive {
                Some(archive) => command
                    .args(["load", "--quiet"])
                    .stdin(store.open(archive.ids(), installation)?),
                None => command.args(["pull", "--quiet", reference]),
            };
            tool::output(&mut command).map_err(failed("fetch the image", name.as_ref()))?;
        }
        if definition.mode().policy().replaces_original && id_of(name).is_none() {
            // The user's own commands go by this name. It fails for one with a digest, which needs no tag.
            let _ = docker(&["tag", reference, name]);
        }
    }
    Ok(())
}

/// Gives the user's names to the images of `new`. If one has not been fetched yet, its name comes back with it.
pub(super) fn pass_on_names(old: &Definition, new: &Definition) {
    for image in old.images().filter(|it| !it.name.contains('@') && it.name != it.reference) {
        let successor = new.images().find(|it| it.name == image.name && *it != image);
        if let Some(successor) = successor
            && id_of(&image.name) == id_of(&image.reference)
            && docker(&["tag", &successor.reference, &image.name]).is_err()
        {
            // The name may be gone already.
            let _ = docker(&["image", "rm", "--force", "--no-prune", &image.name]);
        }
    }
}

/// Removes the images of an installation, except those with the references in `kept`. Docker refuses while a container has
/// one, so that is tried again at the next call.
pub(super) fn remove_except(
    kept: &BTreeSet<String>,
    installation: &Path,
) -> Result<(), GuardError> {
    let is_gone = |reference: &str| {
        let inspected = || docker(&["image", "inspect", reference]);
        // An image is missing only if Docker answers at all.
        docker(&["image", "rm", reference]).is_ok()
            || (inspected().is_err() && docker(&["version"]).is_ok())
    };
    change_record(installation, |all| all.retain(|it| kept.contains(it) || !is_gone(it)))
}
