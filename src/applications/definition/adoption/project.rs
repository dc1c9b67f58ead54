//! The steps of an [`Adoption`], the plan of `app add` or `app update`, that deal with a Docker Compose project.
//!
//! The project's files and images are collected in a [`ProjectBundle`], and stored with the application's *definition*.
//! The *model* is the output of `docker compose config`, the *layout* says which volumes are replicated, and an
//! *invocation* is the options with which `docker compose` is called.

use super::{Adoption, AdoptionOptions};
use crate::definition::{Definition, HostResources, Installation, ProjectBundle, Store};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::settings::Workload;

impl Adoption {
    /// Chooses the files and the images of a Compose project, and checks them.
    pub(super) async fn plan_project(
        &mut self,
        previous: Option<&Definition>,
        adoption_options: AdoptionOptions,
    ) -> Result<(), GuardError> {
        let Some((project, model_and_layout)) = self.payload.project_with_layout() else {
            return Ok(());
        };
        let uses_container_images = self.is_addition() || adoption_options.uses_container_images;
        let containers = &self.inspection.containers;
        if uses_container_images {
            // The running containers have to be what the Compose files describe.
            let (model, layout) = model_and_layout;
            containers.check_matches_files(&project.docker, model, layout).await?;
        }
        let previous_project = previous.and_then(|previous| previous.project.as_ref());
        let mut bundle = ProjectBundle::plan(
            &project.docker,
            model_and_layout,
            &self.settings.path_choices,
            uses_container_images.then_some(containers),
            previous_project,
            adoption_options.copies_images,
        )
        .await?;
        if let Workload::Compose { invocation, .. } = &self.settings.workload {
            bundle.store_invocation_as_given(invocation);
        }
        bundle.check_readable(&self.settings.name).await?;
        if !self.is_addition() && !adoption_options.is_forced {
            bundle.check_no_older_image(&self.settings.app_directory())?;
        }
        let facts = &mut self.inspection.stored_facts;
        if !uses_container_images {
            bundle.drop_unpublished_ports(&mut facts.ports, previous_project);
        }
        // The "frozen" files are those that the containers only read, and that are stored in the definition.
        facts.frozen.clone_from(bundle.frozen());
        self.bundle = Some(bundle);
        Ok(())
    }

    /// The ports, names and paths that the application occupies on each machine. `definition` has to be
    /// [filled in](Self::fill_in) already.
    pub fn host_resources(&self, definition: &Definition) -> HostResources {
        let project = self
            .payload
            .compose_layout
            .as_deref()
            .map(|(model, _)| (&model.config, model.directory()));
        definition.host_resources_with(project)
    }

    /// Writes the archives of a project to the mount, and completes its definition.
    pub fn store_project(
        &self,
        store: &Store,
        definition: &mut Definition,
    ) -> Result<(), GuardError> {
        let installation = Installation::new(&self.settings.name);
        let Some(bundle) = &self.bundle else { return Ok(()) };
        bundle.write_to(store, &installation, definition)
    }
}
