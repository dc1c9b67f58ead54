//! Fetches the container images of an [`Installation`], and removes those that it does not need any more.

use std::collections::BTreeSet;

use super::Installation;
use crate::definition::{Definition, Store, local_images};
use litefs_py_guard::error::GuardError;

impl Installation {
    /// Fetches the images of a definition that is not installed yet.
    pub fn fetch_images_of(
        &self,
        definition: &Definition,
        store: &Store,
    ) -> Result<(), GuardError> {
        local_images::fetch(definition, store, &self.directory)
    }

    /// Fetches the images that this machine lacks, and removes those that no release in the store has any more.
    pub fn fetch_images(&self, store: &Store) -> Result<(), GuardError> {
        let definition = self.definition()?;
        local_images::fetch(&definition, store, &self.directory)?;
        // If the store cannot be read, it is unknown which images are still needed, so all stay.
        let Some(mut kept) = store.image_references() else { return Ok(()) };
        kept.extend(definition.images().map(|image| image.reference.clone()));
        self.remove_images_except(kept)
    }

    /// Removes this installation's images, except those in `kept` and those that another installation uses, as a clone
    /// does.
    pub(super) fn remove_images_except(
        &self,
        mut kept: BTreeSet<String>,
    ) -> Result<(), GuardError> {
        let others = Self::all().into_iter().filter(|other| other.name != self.name);
        for other in others.filter_map(|other| other.definition().ok()) {
            kept.extend(other.images().map(|image| image.reference.clone()));
        }
        local_images::remove_except(&kept, &self.directory)
    }
}
