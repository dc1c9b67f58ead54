//! Manages an application's container images on one machine: fetches those that it needs, and removes those of releases
//! that have expired.
//!
//! The stored *definition* of a release has two identifiers for each image. Its *reference* is a digest or a generated
//! tag that always means the same image. Its *name* is what the user's Compose file says, such as `shop:latest`, and is
//! kept pointing to the current image for the user's own commands. Two JSON files in the application's local `directory`
//! record the references and the names that it has used, so that only its own images are ever removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::project_copy::PinnedImage;
use super::{Definition, Store};
use litefs_py_base::durable;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::tool::{self, docker};

/// The file with the references of the images that the application has used on this machine.
const REFERENCES_FILE: &str = "images.json";

/// The file with the [`NamesByReference`] of those images.
const NAMES_FILE: &str = "image-names.json";

/// For each reference, the names under which the user's Compose files have listed the image.
type NamesByReference = BTreeMap<String, BTreeSet<String>>;

/// The id of the image with this name or reference, or `None` if Docker lacks it or does not answer.
fn id_of(name_or_reference: &str) -> Option<String> {
    docker(&["image", "inspect", "--format={{.Id}}", name_or_reference]).ok()
}

/// Whether the application manages the names of its images. A test clone does not. Its images are the original
/// application's, or ones that the user only wants to try.
fn owns_names(definition: &Definition) -> bool {
    definition.mode().policy().replaces_original
}

/// Reads a JSON file. An unreadable file counts as empty.
fn read_file<T: Default + DeserializeOwned>(path: &Path) -> T {
    serde_json::from_slice(&fs::read(path).unwrap_or_default()).unwrap_or_default()
}

/// Writes `new` to a JSON file that has the value `old`, unless they are equal.
fn write_if_changed<T: PartialEq + Serialize>(
    path: &Path,
    old: &T,
    new: &T,
) -> Result<(), GuardError> {
    if new == old {
        return Ok(());
    }
    let write = || durable::write(path, &serde_json::to_vec(new)?);
    write().map_err(failed("write", path))
}

/// Applies `change` to the value in a JSON file.
fn change_file<T: Clone + Default + PartialEq + Serialize + DeserializeOwned>(
    path: &Path,
    change: impl FnOnce(&mut T),
) -> Result<(), GuardError> {
    let old: T = read_file(path);
    let mut new = old.clone();
    change(&mut new);
    write_if_changed(path, &old, &new)
}

/// Records the images of a definition that is or was installed, so that [`remove_except`] can remove them later.
pub(super) fn record(definition: &Definition, directory: &Path) -> Result<(), GuardError> {
    change_file(&directory.join(REFERENCES_FILE), |references: &mut BTreeSet<String>| {
        references.extend(definition.images().map(|image| image.reference.clone()));
    })?;
    change_file(&directory.join(NAMES_FILE), |names: &mut NamesByReference| {
        if !owns_names(definition) {
            return;
        }
        for image in definition.images() {
            names.entry(image.reference.clone()).or_default().insert(image.name.clone());
        }
    })
}

/// Drops the names of this definition's images from the record, when the application is removed. [`remove_except`] then
/// leaves those names alone, so that the user keeps the images.
pub(super) fn forget_names(definition: &Definition, directory: &Path) -> Result<(), GuardError> {
    change_file(&directory.join(NAMES_FILE), |names: &mut NamesByReference| {
        names.retain(|reference, _| definition.images().all(|image| image.reference != *reference));
    })
}

/// Gets the images that this machine lacks: from their archive in the `store` on the replicated mount, or else from
/// their registry.
pub(super) fn fetch(
    definition: &Definition,
    store: &Store,
    directory: &Path,
) -> Result<(), GuardError> {
    record(definition, directory)?;
    for PinnedImage { name, reference, archive } in definition.images() {
        if id_of(reference).is_none() {
            tracing::info!("fetching the image {name}");
            let mut command = tool::command("docker");
            match archive {
                Some(archive) => {
                    command.args(["load", "--quiet"]).stdin(store.open(archive.ids(), directory)?)
                }
                None => command.args(["pull", "--quiet", reference]),
            };
            tool::output(&mut command).map_err(failed("fetch the image", name.as_ref()))?;
        }
        if owns_names(definition) && id_of(name).is_none() {
            // The user's own commands use this name. Tagging fails for a name with a digest, which needs no tag.
            let _ = docker(&["tag", reference, name]);
        }
    }
    Ok(())
}

/// Moves the user's names from the images of `old` to those of `new`. If a new image has not been fetched yet, the name
/// is removed, and [`fetch`] sets it later.
pub(super) fn move_names(old: &Definition, new: &Definition) {
    // A name with a digest always means the same image. So does one that is the reference itself, as all of a clone's
    // are.
    for image in
        old.images().filter(|image| !image.name.contains('@') && image.name != image.reference)
    {
        let successor = new.images().find(|other| other.name == image.name && *other != image);
        let Some(successor) = successor else { continue };
        // Leave a name alone that the user has pointed at another image meanwhile.
        if id_of(&image.name) != id_of(&image.reference) {
            continue;
        }
        let is_moved = docker(&["tag", &successor.reference, &image.name]).is_ok();
        if !is_moved {
            // This fails if the name is gone already.
            let _ = docker(&["image", "rm", "--force", "--no-prune", &image.name]);
        }
    }
}

/// Removes the reference of an image, and those of its recorded `names` that still point to it. `kept` are the
/// references that have to stay. Returns whether the reference is gone.
fn try_remove(reference: &str, names: Option<&BTreeSet<String>>, kept: &BTreeSet<String>) -> bool {
    // No id means that the image is gone, provided that Docker answers at all.
    let Some(id) = id_of(reference) else { return docker(&["version"]).is_ok() };
    // The names stay if a kept reference means the same image.
    if let Some(names) = names
        && !kept.iter().any(|other| has_id(other, &id))
        && !remove_names(names, &id)
    {
        return false;
    }
    docker(&["image", "rm", reference]).is_ok()
}

fn has_id(name_or_reference: &str, id: &str) -> bool {
    id_of(name_or_reference).as_deref() == Some(id)
}

/// Removes those `names` that point to the image `id`, unless a container uses that. Returns whether they are gone.
///
/// Docker deletes an image only together with its last tag. It refuses that while a container uses the image, but it
/// removes any other tag even then (`ImageDelete` in moby). So the containers are checked before a name is removed.
fn remove_names(names: &BTreeSet<String>, id: &str) -> bool {
    let containers = docker(&["ps", "--all", "--quiet", &format!("--filter=ancestor={id}")]);
    let is_unused = containers.is_ok_and(|ids| ids.is_empty());
    if !is_unused {
        return false;
    }
    for name in names {
        if has_id(name, id) && docker(&["image", "rm", name]).is_err() {
            return false;
        }
    }
    true
}

/// Removes the recorded images, except those with the references in `kept`. An image that a container still uses stays
/// recorded, and is tried again at the next call.
pub(super) fn remove_except(kept: &BTreeSet<String>, directory: &Path) -> Result<(), GuardError> {
    let names_file = directory.join(NAMES_FILE);
    let references_file = directory.join(REFERENCES_FILE);
    let old_names: NamesByReference = read_file(&names_file);
    let old_references: BTreeSet<String> = read_file(&references_file);

    let mut references = old_references.clone();
    for reference in old_references.difference(kept) {
        if try_remove(reference, old_names.get(reference), kept) {
            references.remove(reference);
        }
    }
    let mut names = old_names.clone();
    names.retain(|reference, _| references.contains(reference));

    // The names are written even if the references could not be.
    let references_written = write_if_changed(&references_file, &old_references, &references);
    write_if_changed(&names_file, &old_names, &names)?;
    references_written
}
