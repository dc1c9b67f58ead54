//! Packs the user's Compose project into a *definition*, the stored description from which every machine runs the
//! application.
//!
//! `app add` and `app update` call [`Capture::plan`] to choose what is taken, and [`Capture::store`] to write it to the
//! [`Store`] on the replicated mount. There are three parts:
//!
//! - The *model* is the output of `docker compose config`. Its paths are changed to point into the directory where each
//!   machine unpacks the project.
//! - The project's files go into a tar archive. Directories with data are left out, because they are replicated instead.
//!   The files that containers mount but only read, such as `nginx.conf`, are called *frozen*: an edit reaches the
//!   containers only with an update. The others, such as `compose.yaml`, are stored so that any machine can make
//!   updates.
//! - Each image is *pinned* to one exact version: by its digest if a public registry has it, and otherwise as an archive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::content::{ImageArchive, PinnedImage, ProjectCopy};
use super::installation::Installation;
use super::{Definition, Store};
use litefs_py_base::durable;
use litefs_py_base::report::size;
use litefs_py_guard::compose::config::{Config, Text};
use litefs_py_guard::compose::images::{self, Image, Images};
use litefs_py_guard::compose::{
    Docker, Invocation, Layout, Model, ProjectContainers, override_link, reader,
};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::observation::Port;
use litefs_py_guard::paths::guard_directory;
use litefs_py_guard::places::Choices;
use litefs_py_guard::tool;
use litefs_py_guard::tree::TreeSize;
use litefs_py_guard::usual_paths::ASIDE_SUFFIX;
use litefs_py_mesh::http::percent_encode_path;

/// The limit for the total size of the frozen files.
const FILES_BYTES_MAX: u64 = 256 << 20;

/// The limit for the total size of the build contexts.
const SOURCES_BYTES_MAX: u64 = 64 << 20;

/// A file at the top of the project that no container reads is stored only up to this size.
const TOP_FILE_BYTES_MAX: u64 = 1 << 20;

/// The size of an entry's header in a tar archive.
const TAR_HEADER_BYTES: u64 = 512;

/// An image, and how the other machines get it.
struct ChosenImage {
    image: Image,
    /// `None` means that the image has to be exported to the store first.
    pinned: Option<PinnedImage>,
}

/// The files and images of a Compose project that will go into a definition. Planning it changes nothing.
pub struct Capture {
    model: Model,
    /// The options of `docker compose` (files, profiles, project name) with which later updates read the project.
    invocation: Invocation,
    /// The paths that go into the archive. Like the next two sets, they are relative to the project's directory.
    files: BTreeSet<PathBuf>,
    /// The subset of `files` that the containers mount.
    frozen: BTreeSet<PathBuf>,
    /// The paths with replicated data, which the archive leaves out.
    replicated: BTreeSet<PathBuf>,
    /// The paths in the project's directory that are neither stored nor replicated, so that each machine has its own.
    local: Vec<PathBuf>,
    /// The images, by their names in the user's Compose file.
    images: BTreeMap<String, ChosenImage>,
    /// Remarks for the user.
    notes: Vec<String>,
}

/// The digest of an image, if a registry serves it without a login.
async fn public_digest(docker: &Docker, image: &Image) -> Option<String> {
    for digest in image.repo_digests.iter().flatten() {
        // This makes the Docker engine ask the registry about the digest, without credentials.
        let path = format!("/distribution/{}/json", percent_encode_path(digest));
        if matches!(docker.get::<Value>(&path).await, Ok(Some(_))) {
            return Some(digest.clone());
        }
    }
    None
}

/// Which images are pulled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pull {
    Missing,
    Newest,
}

/// Pulls the images of the user's project that this machine lacks, and builds those whose sources it has. With
/// [`Pull::Newest`], it also pulls newer versions.
pub async fn provide_images(given: &Invocation, which: Pull) -> Result<(), GuardError> {
    let takes_newest = which == Pull::Newest;
    let Model { invocation, config, .. } = Model::read(given).await?;

    // Decide which services are built, and which are pulled. A context that is not an absolute path is a URL.
    let has_sources = |context: PathBuf| context.is_relative() || context.is_dir();
    let to_build = config.services.iter().filter(|(_, service)| {
        service.build.as_ref().is_some_and(|build| has_sources(build.context.path()))
    });
    let to_build: Vec<_> = to_build.map(|(name, _)| name).collect();
    // A service often names the image that another one builds. No registry has that, so it is not pulled.
    let buildable = config.services.iter().filter(|(_, service)| service.build.is_some());
    let built_images: Vec<_> = buildable.map(|(name, _)| config.image(name)).collect();
    let to_pull = config.services.keys().filter(|name| !built_images.contains(&config.image(name)));
    let to_pull: Vec<_> = to_pull.collect();

    let mut pull = invocation.command();
    pull.arg("pull").args((!takes_newest).then_some("--policy=missing")).arg("--").args(&to_pull);
    // Even with `--policy=missing`, Compose pulls an image with the tag `latest` again. So it is called only if an image
    // is really missing.
    let docker = Docker::find().await?;
    let mut is_any_missing = false;
    for name in &to_pull {
        is_any_missing |= Image::find(&docker, &config.image(name)).await?.is_none();
    }
    if (takes_newest && !to_pull.is_empty()) || is_any_missing {
        tool::output_async(pull).await.map_err(GuardError::system("pull the images"))?;
    }
    if !to_build.is_empty() {
        let mut build = invocation.command();
        build.arg("build").args(takes_newest.then_some("--pull")).arg("--").args(to_build);
        tool::output_async(build).await.map_err(GuardError::system("build the images"))?;
    }
    Ok(())
}

/// Adds the files of a build context to `sources`, and subtracts their sizes from `room_bytes`. Returns whether all of
/// them fit, and stops at the first that does not. What cannot be read is skipped.
fn list_sources(
    directory: &Path,
    is_skipped: &dyn Fn(&Path) -> bool,
    room_bytes: &mut u64,
    sources: &mut Vec<PathBuf>,
) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| !is_skipped(&entry.path())) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            if !list_sources(&entry.path(), is_skipped, room_bytes, sources) {
                return false;
            }
        } else if let Some(file) = entry.path().metadata().ok().filter(fs::Metadata::is_file) {
            sources.push(entry.path());
            let Some(left) = room_bytes.checked_sub(file.len() + TAR_HEADER_BYTES) else {
                return false;
            };
            *room_bytes = left;
        }
    }
    true
}

/// Exports an image of this machine to the store, so that the others need no registry. It gets a tag that is made of its
/// id, and so never names another image.
pub(super) fn pack_image(
    name: &str,
    image: &Image,
    store: &Store,
    installation: &Installation,
) -> Result<PinnedImage, GuardError> {
    let reference = format!("localhost/litefs-py:{}", image.id.trim_start_matches("sha256:"));
    tool::docker(&["tag", &image.id, &reference])
        .map_err(GuardError::system("pack the project"))?;
    let archive = ImageArchive::save(&reference, name, store, installation.root())?;
    Ok(PinnedImage { name: name.to_owned(), reference, archive: Some(archive) })
}

/// Runs a command, writes its output to the store, and returns the id of that file.
fn store_output(store: &Store, mut command: Command) -> Result<String, GuardError> {
    let failed = GuardError::system("pack the project");
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(&failed)?;
    let mut output: Box<dyn Read> =
        child.stdout.take().map_or(Box::new(io::empty()), |output| Box::new(output));
    let stored = store.put(&mut output);
    // Close the pipe first, so that the command cannot block on it after `put` has failed.
    drop(output);
    let ended = tool::check_output(&command, child.wait_with_output());
    let id = stored?;
    ended.map_err(failed)?;
    Ok(id)
}

impl Capture {
    /// Chooses the files and the images of a project.
    ///
    /// `layout` says which volumes are replicated, and `choices` has the user's `--local` and `--replicate`. The images
    /// are those of the `started` containers, or else those that the Compose file's names stand for on this machine.
    /// `previous` is the project of the definition that an update replaces, whose pinned images are reused. With
    /// `copies_images`, all images are exported, so that no machine needs a registry.
    pub(super) async fn plan(
        docker: &Docker,
        (model, layout): &(Model, Layout),
        choices: &Choices,
        started: Option<&ProjectContainers>,
        previous: Option<&ProjectCopy>,
        copies_images: bool,
    ) -> Result<Self, GuardError> {
        let directory = model.directory();
        let relative = |path: &Path| Some(path.strip_prefix(directory).ok()?.to_owned());
        // Take what the containers mount from the project's directory without replication: volumes, secrets and configs.
        // It is frozen, unless the user has declared it local, or it is a socket, a device or the like.
        let unreplicated = layout
            .local
            .iter()
            .cloned()
            .chain(model.config.files())
            .filter(|path| path.starts_with(directory));
        let is_special = |path: &Path| {
            path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
        };
        let (local, frozen): (Vec<_>, Vec<_>) =
            unreplicated.partition(|path| choices.is_local(path) || is_special(path));
        let replicated =
            layout.places().iter().filter_map(|place| relative(place.original.as_ref()?)).collect();
        let mut capture = Self {
            model: model.clone(),
            invocation: model.invocation.clone(),
            files: BTreeSet::new(),
            frozen: frozen
                .iter()
                .filter(|path| path.exists())
                .filter_map(|path| relative(path))
                .collect(),
            replicated,
            local,
            images: BTreeMap::new(),
            notes: Vec::new(),
        };
        capture.check_frozen_size()?;
        capture.choose_files(choices);
        capture.choose_images(docker, started, previous, copies_images).await?;
        Ok(capture)
    }

    /// Fails if the frozen files are too large to be stored. The error names the largest path.
    fn check_frozen_size(&self) -> Result<(), GuardError> {
        let directory = self.model.directory();
        let sizes: Vec<_> = self
            .frozen
            .iter()
            .map(|relative| {
                (TreeSize::at(&directory.join(relative)).bytes, directory.join(relative))
            })
            .collect();
        if let Some((_, largest)) = sizes.iter().max()
            && sizes.iter().map(|(bytes, _)| bytes).sum::<u64>() > FILES_BYTES_MAX
        {
            return Err(GuardError::Input(format!(
                "the project's read-only files have more than {}; give --replicate {1} or --local {1}",
                size(FILES_BYTES_MAX),
                largest.display()
            )));
        }
        Ok(())
    }

    /// The path of the symbolic link, such as `compose.override.yaml`, that the application's supervisor puts beside the
    /// user's Compose file. It is no part of the user's project.
    fn supervisor_link(&self) -> Option<PathBuf> {
        self.model.invocation.files.first().and_then(|file| override_link(file))
    }

    /// Fills `files`: the frozen paths, the small files at the top of the project, all that Compose reads, and the build
    /// contexts that fit.
    fn choose_files(&mut self, choices: &Choices) {
        let directory = self.model.directory();
        let link = self.supervisor_link();
        let is_skipped = |path: &Path| {
            choices.is_local(path)
                || self.replicated.iter().any(|relative| directory.join(relative) == path)
                || path.ends_with(".git")
                || Some(path) == link.as_deref()
                // The old data that were renamed when the application was added.
                || path
                    .file_name()
                    .is_some_and(|name| name.to_string_lossy().contains(ASIDE_SUFFIX))
        };

        // The small files at the top. Of the symbolic links, only `.env` is followed.
        let is_small_file = |path: &PathBuf| {
            (!path.is_symlink() || path.ends_with(".env"))
                && path.metadata().is_ok_and(|metadata| {
                    metadata.is_file() && metadata.len() <= TOP_FILE_BYTES_MAX
                })
        };
        let top = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<_> =
            top.filter(|path| !is_skipped(path)).filter(is_small_file).collect();

        // The files that Compose is given, and those to which they refer, as with `include` and `extends`.
        let Invocation { files: compose_files, env_files, .. } = &self.model.invocation;
        files.extend(compose_files.iter().chain(env_files).cloned());
        if let Ok(parsed) = reader::read(&self.model.invocation) {
            files.extend(parsed.files);
        }

        // The build contexts, each as a whole or not at all. One that is not an absolute path is a URL.
        let mut room_bytes = SOURCES_BYTES_MAX;
        for (name, service) in &self.model.config.services {
            let context = service.build.as_ref().map(|build| build.context.path());
            let Some(context) = context.filter(|context| context.is_absolute()) else { continue };
            let mut sources = Vec::new();
            if context.starts_with(directory)
                && list_sources(&context, &is_skipped, &mut room_bytes, &mut sources)
            {
                files.append(&mut sources);
            } else {
                self.notes.push(format!("the sources of {name} are too large or outside the project, so only this machine can build it"));
            }
        }

        // Only files inside the project's directory can be stored. Those below a frozen path are covered by that path.
        let outside =
            files.iter().filter(|path| !path.starts_with(directory)).collect::<BTreeSet<_>>();
        self.notes.extend(outside.iter().map(|path| {
            format!(
                "{} is outside the project, so an update needs it on its machine",
                path.display()
            )
        }));
        let inside = files
            .iter()
            .filter(|path| path.exists())
            .filter_map(|path| Some(path.strip_prefix(directory).ok()?.to_owned()));
        self.files = inside
            .filter(|path| !self.frozen.iter().any(|frozen| path.starts_with(frozen)))
            .chain(self.frozen.clone())
            .collect();
    }

    /// Finds the image of each service, and pins it if the previous definition or a public registry has it.
    async fn choose_images(
        &mut self,
        docker: &Docker,
        started: Option<&ProjectContainers>,
        previous: Option<&ProjectCopy>,
        copies_images: bool,
    ) -> Result<(), GuardError> {
        for service in self.model.config.services.keys() {
            // The name in the Compose file may have moved on to a newer image. So the image of the service's container
            // takes precedence, if that is running or was created by the application's supervisor.
            let name = self.model.config.image(service);
            let container = started.and_then(|started| started.container_of(service));
            let container =
                container.filter(|container| container.is_running() || container.is_guarded());
            let name_or_id = container.map_or(&name, |container| &container.image);
            let Some(image) = Image::find(docker, name_or_id).await? else { continue };
            // Several services may name one image. A later service replaces the choice only with a container's image.
            if self.images.contains_key(&name) && name_or_id == &name {
                continue;
            }

            // If the previous definition has the same image, reuse its digest or its archive.
            let mut pinned = None;
            for earlier in previous.iter().flat_map(|previous| &previous.images) {
                let earlier_image = Image::find(docker, &earlier.reference).await?;
                if earlier_image.is_some_and(|earlier_image| earlier_image.id == image.id) {
                    pinned = Some(PinnedImage { name: name.clone(), ..earlier.clone() });
                }
            }
            if copies_images {
                // A digest needs a registry, so only an archive will do.
                pinned = pinned.filter(|pinned| pinned.archive.is_some());
            } else if pinned.is_none() {
                let digest = public_digest(docker, &image).await;
                pinned = digest.map(|reference| PinnedImage {
                    name: name.clone(),
                    reference,
                    archive: None,
                });
            }
            self.images.insert(name, ChosenImage { image, pinned });
        }
        Ok(())
    }

    /// Stores Compose's options as the user has `given` them, instead of the model's, which list every file that was
    /// read. A later update then lets Compose search for its files again, and so finds an override file that was added
    /// since.
    pub(super) fn keep_invocation(&mut self, given: &Invocation) {
        self.invocation =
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
        &self.frozen
    }

    pub fn invocation(&self) -> &Invocation {
        &self.model.invocation
    }

    pub(super) fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Whether this absolute path is in the project's directory, and is not one of those that stay local to each
    /// machine.
    pub fn includes(&self, path: &Path) -> bool {
        path.starts_with(self.model.directory()) && !self.local.iter().any(|it| it == path)
    }

    /// Refuses an image that is older than the last one that ran on the application's directory `data`, because older
    /// software may damage data that a newer version has migrated.
    pub(super) fn check_no_older_image(&self, data: &Path) -> Result<(), GuardError> {
        let config = &self.model.config;
        let image_of = |service: &String| {
            Some((service.clone(), self.images.get(&config.image(service))?.image.clone()))
        };
        let all: Images = config.services.keys().filter_map(image_of).collect();
        let Some(service) = images::first_older(&all, data) else { return Ok(()) };
        Err(GuardError::Input(format!(
            "the image {} is older than the one that {service} has run, and may damage its data; get a newer one, or give --force",
            config.image(service)
        )))
    }

    /// `ports` are those on which each service is expected to listen. This removes those that the `previous` project
    /// published and this one does not, because the user may have dropped them on purpose.
    pub(super) fn forget_unpublished(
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
        // Write the model to a temporary file in the supervisor's runtime directory, with its paths and images
        // unchanged.
        let directory = guard_directory(application);
        let name = "check.json";
        let text =
            serde_json::to_vec(&self.relocated(self.model.directory(), &[])).unwrap_or_default();
        let cannot_write = failed("write to", &directory);
        fs::create_dir_all(&directory).map_err(&cannot_write)?;
        durable::write_with_mode(&directory, name, 0o600, &text).map_err(cannot_write)?;
        let read =
            Model::read(&Invocation::from_files(vec![directory.join(name)], Vec::new())).await;
        // Removing the directory fails, as it should, if a running supervisor has its files there.
        let _ = fs::remove_file(directory.join(name)).and_then(|()| fs::remove_dir(&directory));
        read.map(drop).map_err(|error| {
            GuardError::Input(format!("the project has a setting that cannot be stored: {error}"))
        })
    }

    /// Maps a path of the user's project to a copy of the project in `directory`. A path that is not stored stays the
    /// same.
    fn relocate(&self, path: &Path, directory: &Path) -> PathBuf {
        match path.strip_prefix(self.model.directory()) {
            Ok(relative) if self.includes(path) => directory.join(relative),
            _ => path.to_owned(),
        }
    }

    /// The model for a copy of the project in `directory`, with the references of the pinned `images` for their names.
    fn relocated(&self, directory: &Path, images: &[PinnedImage]) -> Config {
        let mut config = self.model.config.clone();
        for (name, service) in &mut config.services {
            for entry in &mut service.volumes {
                if let Some(source) = entry.bind_source() {
                    entry.source = Some(Text::from_path(&self.relocate(&source, directory)));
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
            *file = Text::from_path(&self.relocate(&file.path(), directory));
        }
        // Compose cannot read all that it prints, and its versions disagree on some of it.
        config.make_portable();
        config
    }

    /// Writes the tar archive of `files` to the store, and returns its id.
    fn store_files(&self, store: &Store) -> Result<String, GuardError> {
        let mut tar = tool::command("tar");
        tar.args([
            "--create",
            "--file=-",
            "--dereference",
            "--hard-dereference",
            "--numeric-owner",
            "--sort=name",
            "--directory",
        ]);
        tar.arg(self.model.directory()).args(["--anchored", "--no-wildcards"]);
        // A stored directory may contain replicated data or the supervisor's link. The empty path would exclude
        // everything.
        let link = self.supervisor_link();
        let link_name = link.iter().filter_map(|link| Some(Path::new(link.file_name()?)));
        let excluded = self.replicated.iter().map(PathBuf::as_path).chain(link_name);
        tar.args(
            excluded
                .filter(|path| *path != Path::new(""))
                .map(|path| format!("--exclude=./{}", path.display())),
        );
        // tar reads the names from its standard input, each ended by a NUL byte.
        let mut names = Vec::new();
        for file in &self.files {
            names.extend(
                Path::new(".").join(file).as_os_str().as_encoded_bytes().iter().chain(&[0]),
            );
        }
        tar.args(["--null", "--files-from=-"]);
        let (reader, mut writer) = io::pipe().map_err(GuardError::system("pack the project"))?;
        tar.stdin(reader);
        // A thread writes the names, because tar blocks until its output is read. If tar ends early, its own error says
        // why.
        std::thread::spawn(move || writer.write_all(&names));
        store_output(store, tar)
    }

    /// Writes the archives to the store, and completes the definition.
    pub(super) fn store(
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
        let archive = self.store_files(store)?;
        // From here on, the definition refers to the copy that each machine unpacks, and not to the user's directory.
        let directory = installation.project_directory();
        let model = serde_json::to_value(self.relocated(&directory, &images)).unwrap_or_default();
        let options = &mut definition.options;
        options.compose = vec![installation.compose_file()];
        options.env_file.clear();
        options.replicate =
            options.replicate.iter().map(|path| self.relocate(path, &directory)).collect();
        let files = self.model.invocation.files.clone();
        definition.project = Some(ProjectCopy {
            files,
            archive,
            model,
            images,
            invocation: Some(self.invocation.clone()),
        });
        Ok(())
    }
}
