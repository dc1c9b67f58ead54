//! Packs the user's Compose project into a *definition*, the stored description from which every machine runs the
//! application.
//!
//! `app add` and `app update` call [`ProjectBundle::plan`] to choose what is taken, and [`ProjectBundle::write_to`] to
//! put it into the [`Store`] on the replicated mount. There are three parts:
//!
//! - The project's [`files`] go into a tar archive. Those that the containers mount, but only read, are called *frozen*.
//! - Each of the [`images`] is *pinned* to one exact version.
//! - The *model* is the output of `docker compose config`. Its `config` is stored as JSON, and is *relocated* for that: a
//!   path such as `/home/ann/shop/nginx.conf` is changed to point into the directory where each machine unpacks the archive.
//!
//! For an update, the bundle is also compared with what has run before, to refuse older images and to drop ports that are
//! not published any more.

mod files;
mod images;

use self::files::ProjectFiles;
pub(super) use self::images::pack_image;
use self::images::{ChosenImage, choose_images};
pub use self::images::{Pull, provide_images};

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::installation::Installation;
use super::project_copy::{PinnedImage, ProjectCopy};
use super::{Definition, Store};
use litefs_py_base::durable;
use litefs_py_guard::compose::config::{Config, Text};
use litefs_py_guard::compose::images::{Images, first_older};
use litefs_py_guard::compose::{Docker, Invocation, Layout, Model, ProjectContainers};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::observation::Port;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::places::Choices;

/// The files and images of a Compose project that will go into a definition. Planning it changes nothing.
pub struct ProjectBundle {
    model: Model,
    /// The options of `docker compose` (files, profiles, project name) with which later updates read the project. They
    /// are the model's, until the caller of [`Self::plan`] sets the user's with [`Self::store_invocation_as_given`].
    stored_invocation: Invocation,
    files: ProjectFiles,
    /// The images, by their names in the user's Compose file.
    images: BTreeMap<String, ChosenImage>,
}

impl ProjectBundle {
    /// Chooses the files and the images of a project.
    ///
    /// `layout` says which volumes are replicated, and `choices` has the user's `--local` and `--replicate`. The images
    /// are those of the `containers`, or else those that the Compose file's names stand for on this machine.
    /// `previous` is the project of the definition that an update replaces, whose pinned images are reused. With
    /// `exports_all`, all images are exported, so that no machine needs a registry.
    pub(super) async fn plan(
        docker: &Docker,
        (model, layout): &(Model, Layout),
        choices: &Choices,
        containers: Option<&ProjectContainers>,
        previous: Option<&ProjectCopy>,
        exports_all: bool,
    ) -> Result<Self, GuardError> {
        let files = ProjectFiles::choose(model, layout, choices)?;
        let images =
            choose_images(docker, &model.config, containers, previous, exports_all).await?;
        Ok(Self {
            model: model.clone(),
            stored_invocation: model.invocation.clone(),
            files,
            images,
        })
    }

    /// Stores Compose's options as the user has `given` them, instead of the model's, which list every file that was
    /// read. A later update then lets Compose search for its files again, and so finds an override file that was added
    /// since.
    pub(super) fn store_invocation_as_given(&mut self, given: &Invocation) {
        self.stored_invocation =
            Invocation { name: Some(self.model.config.name.clone()), ..given.clone() };
    }

    /// Each image, with its size if it has to be copied through the mount.
    pub fn images(&self) -> impl Iterator<Item = (&String, Option<u64>)> {
        self.images.iter().map(|(name, ChosenImage { image, pinned })| {
            (name, pinned.is_none().then_some(image.size))
        })
    }

    /// The paths that the containers only read, relative to the project's directory.
    pub fn frozen(&self) -> &BTreeSet<PathBuf> {
        &self.files.frozen
    }

    /// The options of `docker compose` with which the project was read. They list all its Compose files.
    pub fn resolved_invocation(&self) -> &Invocation {
        &self.model.invocation
    }

    /// Remarks for the user about files that could not be stored.
    pub(super) fn notes(&self) -> &[String] {
        &self.files.notes
    }

    /// Whether this absolute path is rewritten to point into the unpacked copy of the project. That holds for all of the
    /// project's directory, except the mounted paths that each machine keeps for itself.
    pub fn is_relocated(&self, path: &Path) -> bool {
        path.starts_with(self.model.directory())
            && !self.files.machine_local.iter().any(|local| local == path)
    }

    /// Refuses an image that is older than the last one that ran on the application's directory `data`, because older
    /// software may damage data that a newer version has migrated.
    pub(super) fn check_no_older_image(&self, data: &Path) -> Result<(), GuardError> {
        let config = &self.model.config;
        let image_of = |service: &String| {
            Some((service.clone(), self.images.get(&config.image(service))?.image.clone()))
        };
        let all: Images = config.services.keys().filter_map(image_of).collect();
        let Some(service) = first_older(&all, data) else { return Ok(()) };
        Err(GuardError::Input(format!(
            "the image {} is older than the one that {service} has run, and may damage its data; get a newer one, or give --force",
            config.image(service)
        )))
    }

    /// `ports` are those on which each service is expected to listen. This removes those that the `previous` project
    /// published and this one does not, because the user may have dropped them on purpose.
    pub(super) fn drop_unpublished_ports(
        &self,
        ports: &mut BTreeMap<String, BTreeSet<Port>>,
        previous: Option<&ProjectCopy>,
    ) {
        let Some(previous) = previous.and_then(|previous| previous.config().ok()) else { return };
        for (service, ports) in ports {
            let publishes = |config: &Config, port: &Port| {
                let mut published =
                    config.services.get(service).into_iter().flat_map(|service| &service.ports);
                published
                    .any(|entry| (entry.target, entry.protocol) == (port.number, port.protocol))
            };
            ports.retain(|port| !publishes(&previous, port) || publishes(&self.model.config, port));
        }
    }

    /// Fails unless Compose can read the model in the form in which it will be stored.
    pub(super) async fn check_readable(&self, application: &str) -> Result<(), GuardError> {
        // Write the model to a temporary file in the runtime directory of the guard (the application's supervisor),
        // with its paths and images unchanged.
        let directory = guard_directory(application);
        let name = "check.json";
        let text = serde_json::to_vec(&self.relocated_config(self.model.directory(), &[]))
            .unwrap_or_default();
        let cannot_write = failed("write to", &directory);
        fs::create_dir_all(&directory).map_err(&cannot_write)?;
        durable::write_with_mode(&directory, name, 0o600, &text).map_err(cannot_write)?;
        let read =
            Model::read(&Invocation::from_files(vec![directory.join(name)], Vec::new())).await;
        // Removing the directory fails, as it should, if a running guard has its files there.
        let _ = fs::remove_file(directory.join(name)).and_then(|()| fs::remove_dir(&directory));
        read.map(drop).map_err(|error| {
            GuardError::Input(format!("the project has a setting that cannot be stored: {error}"))
        })
    }

    /// Maps a path of the user's project to a copy of the project in `directory`, if it [is
    /// relocated](Self::is_relocated).
    fn relocated_path(&self, path: &Path, directory: &Path) -> PathBuf {
        match path.strip_prefix(self.model.directory()) {
            Ok(relative) if self.is_relocated(path) => directory.join(relative),
            _ => path.to_owned(),
        }
    }

    /// The model for a copy of the project in `directory`, with the references of the pinned `images` for their names.
    fn relocated_config(&self, directory: &Path, images: &[PinnedImage]) -> Config {
        let mut config = self.model.config.clone();
        for (name, service) in &mut config.services {
            for entry in &mut service.volumes {
                if let Some(source) = entry.bind_source() {
                    entry.source = Some(Text::from_path(&self.relocated_path(&source, directory)));
                }
            }
            let image = self.model.config.image(name);
            let pinned = images.iter().find(|pinned| pinned.name == image);
            service.image = Some(pinned.map_or(image, |pinned| pinned.reference.clone()));
        }
        for file in config
            .secrets
            .values_mut()
            .chain(config.configs.values_mut())
            .filter_map(|resource| resource.file.as_mut())
        {
            *file = Text::from_path(&self.relocated_path(&file.path(), directory));
        }
        // Compose cannot read all that it prints, and its versions disagree on some of it.
        config.make_portable();
        config
    }

    /// Writes the archives to the store, and completes the definition.
    pub(super) fn write_to(
        &self,
        store: &Store,
        installation: &Installation,
        definition: &mut Definition,
    ) -> Result<(), GuardError> {
        let pin = |(name, ChosenImage { image, pinned }): (&String, &ChosenImage)| match pinned {
            Some(pinned) => Ok(pinned.clone()),
            None => pack_image(name, image, store, installation),
        };
        let images = self.images.iter().map(pin).collect::<Result<Vec<_>, _>>()?;
        let archive = self.files.write_archive(&self.model, store)?;
        // From here on, the definition refers to the copy that each machine unpacks, and not to the user's directory.
        let directory = installation.project_directory();
        let model =
            serde_json::to_value(self.relocated_config(&directory, &images)).unwrap_or_default();
        let options = &mut definition.options;
        options.compose = vec![installation.compose_file()];
        options.env_file.clear();
        options.replicate =
            options.replicate.iter().map(|path| self.relocated_path(path, &directory)).collect();
        let files = self.model.invocation.files.clone();
        definition.project = Some(ProjectCopy {
            files,
            archive,
            model,
            images,
            invocation: Some(self.stored_invocation.clone()),
        });
        Ok(())
    }
}
