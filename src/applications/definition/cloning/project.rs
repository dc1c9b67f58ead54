//! Gives the *clone* of a Docker Compose project, its isolated test copy, a configuration and images of its own.
//!
//! [`Cloning::plan_project`] rewrites the configuration with a [`ProjectCloner`], and changes nothing on the machine.
//! [`Cloning::store_project`] then puts the files and images into the clone's [`Store`] on the replicated mount.

use std::path::PathBuf;

use super::{CloneOptions, ClonePair, Cloning};
use crate::definition::capture::pack_image;
use crate::definition::cloned_project::ProjectCloner;
use crate::definition::project_copy::PinnedImage;
use crate::definition::{Definition, Installation, Store};
use litefs_py_guard::compose::Docker;
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::options::Options;

impl Cloning {
    /// Rewrites the original's Compose `config` for the clone, and puts it into the clone's definition, whose `model`
    /// is that configuration as JSON.
    pub(super) async fn plan_project(
        &mut self,
        mut config: Config,
        pair: &ClonePair<'_>,
        clone_options: &CloneOptions,
    ) -> Result<(), GuardError> {
        let Definition { options, places, project: Some(project), observed, .. } =
            &mut self.definition
        else {
            return Ok(());
        };
        let original_directory = Installation::new(pair.original_name).project_directory();
        let clone_directory = self.installation.project_directory();
        let cloner = ProjectCloner {
            // Compose allows neither capitals nor dots.
            name: &pair.clone_name.to_lowercase().replace('.', "-"),
            original_directory: &original_directory,
            clone_directory: &clone_directory,
            replicated_on_mount: places,
            replicated_host_paths: &options.replicate.clone(),
            outbound: clone_options.outbound(),
        };
        // Remove what refers to the services that were left out.
        for service in config.services.values_mut() {
            service.depends_on.retain(|name, _| !clone_options.without.contains(name));
        }
        if let Some(observed) = observed {
            observed.ports.retain(|name, _| config.services.contains_key(name));
        }
        self.notes = cloner.rewrite(&mut config)?;

        relocate_mounted_paths(options, &config, &cloner);

        // A clone has no directory of the user's, and cannot be updated. Its only Compose file is the installed one.
        options.compose = vec![self.installation.compose_file()];
        project.files.clone_from(&options.compose);
        project.invocation = None;
        project.model = serde_json::to_value(&config).unwrap_or_default();

        self.find_images(clone_options).await
    }

    /// Looks up the images of `--image` on this machine.
    async fn find_images(&mut self, clone_options: &CloneOptions) -> Result<(), GuardError> {
        for (service, name) in &clone_options.image {
            let image = Image::find(&Docker::find().await?, name).await?;
            let image = image.ok_or_else(|| GuardError::MissingImage(name.clone()))?;
            self.images.push((service.clone(), image));
            self.notes.push(format!("{service} runs the image {name}"));
        }
        Ok(())
    }

    /// Gives the clone's store the files and the images of its project, and completes the definition.
    pub fn store_project(
        &mut self,
        original_store: &Store,
        store: &Store,
    ) -> Result<(), GuardError> {
        let Some(project) = &mut self.definition.project else { return Ok(()) };
        // Hard-link the original's archives, and export the images of `--image`.
        project.stored_files().try_for_each(|id| store.share(original_store, id))?;
        for (service, image) in &self.images {
            let pinned = pack_image(service, image, store, &self.installation)?;
            project.model["services"][service]["image"] = pinned.reference.clone().into();
            project.images.push(pinned);
        }
        // Drop the images that no service uses any more.
        let model = &project.model;
        let services = || model["services"].as_object().into_iter().flatten();
        project
            .images
            .retain(|image| services().any(|(_, service)| service["image"] == image.reference));
        for PinnedImage { name, reference, .. } in &mut project.images {
            // `name` is a tag from the user's Compose file, such as `shop:latest`. That tag belongs to the original, so
            // the clone knows each image only by its unique `reference`.
            name.clone_from(reference);
        }
        Ok(())
    }
}

/// Moves the paths of `--replicate` into the clone's project directory. Drops those, and the volume names of `--local`,
/// that no remaining service mounts, because the clone's supervisor would refuse them as typing errors. Absolute paths of
/// `--local` stay, because they may be paths inside a container.
fn relocate_mounted_paths(options: &mut Options, config: &Config, cloner: &ProjectCloner<'_>) {
    let is_mounted = |path: &PathBuf| {
        config
            .mounts()
            .filter_map(|(_, entry)| entry.source.as_ref())
            .any(|source| source.path().starts_with(path))
    };
    options.replicate =
        options.replicate.iter().map(|path| cloner.relocate(path)).filter(is_mounted).collect();
    options.local.retain(|path| path.is_absolute() || is_mounted(path));
}
