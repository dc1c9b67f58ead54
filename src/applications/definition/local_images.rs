//! Manages an application's container images on one machine: fetches those that it needs, and removes those of releases
//! that have expired.
//!
//! The stored *definition* of a release has two identifiers for each image. Its *reference* is a digest or a generated
//! tag that always means the same image. Its *name* is what the user's Compose file says, such as `shop:latest`, and is
//! kept pointing to the current image for the user's own commands. Two files in the directory of the application's
//! local *installation* record both, so that only the application's own images are ever removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::content::PinnedImage;
use super::{Definition, Store};
use litefs_py_base::durable;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tool::{self, docker};

/// The file with the references of the images that an installation has used.
const REFERENCES_FILE: &str = "images.json";

/// The file with the [`Names`] of those images.
const NAMES_FILE: &str = "image-names.json";

/// For each reference, the names under which the user's Compose files have listed the image.
type Names = BTreeMap<String, BTreeSet<String>>;

/// The id of the image with this name or reference, or `None` if Docker lacks it or does not answer.
fn id_of(name: &str) -> Option<String> {
    docker(&["image", "inspect", "--format={{.Id}}", name]).ok()
}

/// Applies `change` to the value in a JSON file, and writes it only if it has changed. An unreadable file counts as
/// empty.
fn change_file<T: Clone + Default + PartialEq + Serialize + DeserializeOwned>(
    path: &Path,
    change: impl FnOnce(&mut T),
) -> Result<(), GuardError> {
    let before: T = serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default();
    let mut after = before.clone();
    change(&mut after);
    if after == before {
        return Ok(());
    }
    let write = || durable::write(path, &serde_json::to_vec(&after)?);
    write().map_err(failed("write", path))
}

/// Records the images of a definition that is or was installed, so that [`remove_except`] can remove them later.
pub(super) fn record(definition: &Definition, installation: &Path) -> Result<(), GuardError> {
    change_file(&installation.join(REFERENCES_FILE), |all: &mut BTreeSet<String>| {
        all.extend(definition.images().map(|it| it.reference.clone()));
    })?;
    change_file(&installation.join(NAMES_FILE), |names: &mut Names| {
        // A clone's names are not recorded. They are the original's, or those of images that the user only wants to try.
        if !definition.mode().policy().replaces_original {
            return;
        }
        for image in definition.images() {
            names.entry(image.reference.clone()).or_default().insert(image.name.clone());
        }
    })
}

/// Forgets the names of a removed definition's images, so that those tags, and with them the images, stay for the user.
pub(super) fn leave_names(definition: &Definition, installation: &Path) -> Result<(), GuardError> {
    change_file(&installation.join(NAMES_FILE), |names: &mut Names| {
        names.retain(|reference, _| definition.images().all(|it| it.reference != *reference));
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

/// Moves the user's names from the images of `old` to those of `new`. If a new image has not been fetched yet, the name
/// is removed, and [`fetch`] sets it later.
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

/// Removes an image with those of its `names` that still stand for it. Docker deletes it only with its last name, and
/// takes the others away even while a container has it (`ImageDelete` in moby). Returns whether the reference is gone.
fn remove(reference: &str, names: Option<&BTreeSet<String>>, kept: &BTreeSet<String>) -> bool {
    // An image is missing only if Docker answers at all.
    let Some(id) = id_of(reference) else { return docker(&["version"]).is_ok() };
    let is_same = |name: &&String| id_of(name).as_ref() == Some(&id);
    if names.is_some() && !kept.iter().any(|it| is_same(&it)) {
        let users = docker(&["ps", "--all", "--quiet", &format!("--filter=ancestor={id}")]);
        let remove_name = |name: &String| docker(&["image", "rm", name]).is_ok();
        if !users.is_ok_and(|it| it.is_empty())
            || !names.into_iter().flatten().filter(is_same).all(remove_name)
        {
            return false;
        }
    }
    docker(&["image", "rm", reference]).is_ok()
}

/// Removes the images of an installation, except those with the references in `kept`. An image that a container still
/// uses is tried again at the next call.
pub(super) fn remove_except(
    kept: &BTreeSet<String>,
    installation: &Path,
) -> Result<(), GuardError> {
    let mut outcome = Ok(());
    change_file(&installation.join(NAMES_FILE), |names: &mut Names| {
        outcome = change_file(&installation.join(REFERENCES_FILE), |all: &mut BTreeSet<String>| {
            all.retain(|it| kept.contains(it) || !remove(it, names.get(it), kept));
            names.retain(|reference, _| all.contains(reference));
        });
    })?;
    outcome
}
