//! Packs the user's Compose project into a *definition*, the stored description from which every machine runs the
//! application.
//!
//! `app add` and `app update` call [`Capture::plan`] to choose what is taken, and [`Capture::store`] to write it to the
//! [`Store`] on the replicated mount. There are three parts:
//!
//! - The *model* is the resolved Compose configuration, with its paths changed to each machine's copy of the project.
//! - The project's files go into a tar archive. Those that the containers only read are *frozen*: a change of them
//!   arrives only with an update. Directories with data are replicated instead, and are left out.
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

/// The other files at the top of the project are kept up to this size, so that it can be edited on each machine.
const OWN_FILE_BYTES_MAX: u64 = 1 << 20;

/// An image, and how the other machines get it.
struct ChosenImage {
    image: Image,
    /// `None` means that the image has to be exported to the store first.
    pinned: Option<PinnedImage>,
}

/// The files and images of a Compose project that will go into a definition. Planning it changes nothing.
pub struct Capture {
    model: Model,
    /// The options for Compose that are stored for later updates.
    invocation: Invocation,
    /// The paths that go into the archive. Like the next two sets, they are relative to the project's directory.
    files: BTreeSet<PathBuf>,
    /// The subset of `files` that the containers read.
    frozen: BTreeSet<PathBuf>,
    /// The paths with replicated data, which the archive leaves out.
    replicated: BTreeSet<PathBuf>,
    /// The paths in the project's directory that are neither stored nor replicated, so that each machine has its own.
    local: Vec<PathBuf>,
    /// The images, by their names in the user's Compose file.
    images: BTreeMap<String, ChosenImage>,
    notes: Vec<String>,
}

/// The digest of an image, if a registry serves it without a login.
async fn public_digest(docker: &Docker, image: &Image) -> Option<String> {
    for digest in image.repo_digests.iter().flatten() {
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
    let has_sources = |context: PathBuf| context.is_relative() || context.is_dir();
    let built = config
        .services
        .iter()
        .filter(|(_, one)| one.build.as_ref().is_some_and(|it| has_sources(it.context.path())));
    let built: Vec<_> = built.map(|(name, _)| name).collect();
    // A worker often names the image that another service builds, and no registry has that.
    let buildable = config.services.iter().filter(|(_, one)| one.build.is_some());
    let own_images: Vec<_> = buildable.map(|(name, _)| config.image(name)).collect();
    let pulled = config.services.keys().filter(|name| !own_images.contains(&config.image(name)));
    let pulled: Vec<_> = pulled.collect();
    let mut pull = invocation.command();
    pull.arg("pull").args((!takes_newest).then_some("--policy=missing")).arg("--").args(&pulled);
    let docker = Docker::find().await?;
    let mut is_lacking = false;
    for name in &pulled {
        is_lacking |= Image::find(&docker, &config.image(name)).await?.is_none();
    }
    // Compose pulls `latest` even if it is there.
    if (takes_newest && !pulled.is_empty()) || is_lacking {
        tool::output_async(pull).await.map_err(GuardError::system("pull the images"))?;
    }
    if !built.is_empty() {
        let mut build = invocation.command();
        build.arg("build").args(takes_newest.then_some("--pull")).arg("--").args(built);
        tool::output_async(build).await.map_err(GuardError::system("build the images"))?;
    }
    Ok(())
}

/// Adds the files of a build context to `found`, and subtracts their sizes from `room_bytes`. Returns false as soon as
/// they do not fit.
fn list_sources(
    directory: &Path,
    is_skipped: &dyn Fn(&Path) -> bool,
    room_bytes: &mut u64,
    found: &mut Vec<PathBuf>,
) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| !is_skipped(&entry.path())).all(|entry| {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            return list_sources(&entry.path(), is_skipped, room_bytes, found);
        }
        let Some(file) = entry.path().metadata().ok().filter(fs::Metadata::is_file) else {
            return true;
        };
        found.push(entry.path());
        // A tar file takes this much for each entry.
        room_bytes.checked_sub(file.len() + 512).map(|left| *room_bytes = left).is_some()
    })
}

/// Stores an image of this machine, so that the others need no registry.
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
    drop(output);
    let ended = tool::check_output(&command, child.wait_with_output());
    let id = stored?;
    ended.map_err(failed)?;
    Ok(id)
}

impl Capture {
    /// Chooses the files and the images of a project. It takes the images of the `started` containers, and otherwise
    /// those that the names stand for on this machine. `last` is the project of the previous definition, whose pinned
    /// images are reused. With `copies_images`, all images are exported, so that no machine needs a registry.
    pub(super) async fn plan(
        docker: &Docker,
        (model, layout): &(Model, Layout),
        choices: &Choices,
        started: Option<&ProjectContainers>,
        last: Option<&ProjectCopy>,
        copies_images: bool,
    ) -> Result<Self, GuardError> {
        let directory = model.directory();
        let relative = |path: &Path| Some(path.strip_prefix(directory).ok()?.to_owned());
        let read = layout
            .local
            .iter()
            .cloned()
            .chain(model.config.files())
            .filter(|path| path.starts_with(directory));
        let is_special =
            |path: &Path| path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir());
        let (local, read): (Vec<_>, Vec<_>) =
            read.partition(|path| choices.is_local(path) || is_special(path));
        let replicated =
            layout.places().iter().filter_map(|place| relative(place.original.as_ref()?)).collect();
        let mut capture = Self {
            model: model.clone(),
            invocation: model.invocation.clone(),
            files: BTreeSet::new(),
            frozen: read
                .iter()
                .filter(|path| path.exists())
                .filter_map(|path| relative(path))
                .collect(),
            replicated,
            local,
            images: BTreeMap::new(),
            notes: Vec::new(),
        };
        capture.choose_files(choices)?;
        capture.choose_images(docker, started, last, copies_images).await?;
        Ok(capture)
    }

    /// Fills `files`: the frozen paths, the small files at the top of the project, all that Compose reads, and the build
    /// contexts that fit.
    fn choose_files(&mut self, choices: &Choices) -> Result<(), GuardError> {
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
        let link = self.model.invocation.files.first().and_then(|file| override_link(file));
        let is_skipped = |path: &Path| {
            choices.is_local(path)
                || self.replicated.iter().any(|relative| directory.join(relative) == path)
                || path.ends_with(".git")
                || Some(path) == link.as_deref()
                || path
                    .file_name()
                    .is_some_and(|name| name.to_string_lossy().contains(ASIDE_SUFFIX))
        };
        let is_small = |path: &PathBuf| {
            (!path.is_symlink() || path.ends_with(".env"))
                && path
                    .metadata()
                    .is_ok_and(|found| found.is_file() && found.len() <= OWN_FILE_BYTES_MAX)
        };
        let top = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut files: Vec<_> = top.filter(|path| !is_skipped(path)).filter(is_small).collect();
        let Invocation { files: compose_files, env_files, .. } = &self.model.invocation;
        files.extend(compose_files.iter().chain(env_files).cloned());
        files.extend(
            reader::read(&self.model.invocation).into_iter().flat_map(|reading| reading.files),
        );
        let mut room_bytes = SOURCES_BYTES_MAX;
        for (name, service) in &self.model.config.services {
            let Some(context) = service
                .build
                .as_ref()
                .map(|build| build.context.path())
                .filter(|it| it.is_absolute())
            else {
                continue;
            };
            let mut sources = Vec::new();
            if context.starts_with(directory)
                && list_sources(&context, &is_skipped, &mut room_bytes, &mut sources)
            {
                files.append(&mut sources);
            } else {
                self.notes.push(format!("the sources of {name} are too large or outside the project, so only this machine can build it"));
            }
        }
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
            .filter(|path| !self.frozen.iter().any(|it| path.starts_with(it)))
            .chain(self.frozen.clone())
            .collect();
        Ok(())
    }

    /// Finds the image of each service, and pins it if the previous definition or a public registry has it.
    async fn choose_images(
        &mut self,
        docker: &Docker,
        started: Option<&ProjectContainers>,
        last: Option<&ProjectCopy>,
        copies_images: bool,
    ) -> Result<(), GuardError> {
        for service in self.model.config.services.keys() {
            let name = self.model.config.image(service);
            let container = started.and_then(|started| started.container_of(service));
            let is_used =
                |one: &&litefs_py_guard::compose::Container| one.is_running() || one.is_guarded();
            let present = container.filter(is_used).map_or(&name, |one| &one.image);
            let Some(image) = Image::find(docker, present).await? else { continue };
            if self.images.contains_key(&name) && present == &name {
                continue;
            }
            let mut pinned = None;
            for earlier in last.iter().flat_map(|last| &last.images) {
                if Image::find(docker, &earlier.reference)
                    .await?
                    .is_some_and(|its| its.id == image.id)
                {
                    pinned = Some(PinnedImage { name: name.clone(), ..earlier.clone() });
                }
            }
            pinned = pinned.filter(|it| it.archive.is_some() || !copies_images);
            if pinned.is_none() && !copies_images {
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

    /// Keeps the options for later updates as the user has given them, so that a new override file is found.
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

    /// Whether this path of the project becomes a part of the definition.
    pub fn includes(&self, path: &Path) -> bool {
        path.starts_with(self.model.directory()) && !self.local.iter().any(|it| it == path)
    }

    /// Refuses an image that is older than the last one that ran on the application's directory `data`, because older
    /// software may damage data that a newer version has migrated.
    pub(super) fn check_age(&self, data: &Path) -> Result<(), GuardError> {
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

    /// Removes from the expected `ports` those that the `last` project published and this one does not. The user may have
    /// dropped them on purpose.
    pub(super) fn forget_unpublished(
        &self,
        ports: &mut BTreeMap<String, BTreeSet<Port>>,
        last: Option<&ProjectCopy>,
    ) {
        let Some(last) = last.and_then(|last| last.config().ok()) else { return };
        for (service, ports) in ports {
            let publishes = |config: &Config, port: &Port| {
                let mut all = config.services.get(service).into_iter().flat_map(|one| &one.ports);
                all.any(|one| (one.target, one.protocol) == (port.number, port.protocol))
            };
            ports.retain(|port| !publishes(&last, port) || publishes(&self.model.config, port));
        }
    }

    /// Fails unless Compose can read the model in the form in which it will be stored.
    pub(super) async fn check_readable(&self, application: &str) -> Result<(), GuardError> {
        let directory = guard_directory(application);
        let name = "check.json";
        let text =
            serde_json::to_vec(&self.relocated(self.model.directory(), &[])).unwrap_or_default();
        let cannot_write = failed("write to", &directory);
        fs::create_dir_all(&directory).map_err(&cannot_write)?;
        durable::write_with_mode(&directory, name, 0o600, &text).map_err(cannot_write)?;
        let read =
            Model::read(&Invocation::from_files(vec![directory.join(name)], Vec::new())).await;
        // The directory stays if a guard has its files there.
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

    /// The model for a copy of the project in `directory`.
    fn relocated(&self, directory: &Path, images: &[PinnedImage]) -> Config {
        let mut config = self.model.config.clone();
        for (name, service) in &mut config.services {
            for entry in &mut service.volumes {
                if let Some(source) = entry.bind_source() {
                    entry.source = Some(Text::from_path(&self.relocate(&source, directory)));
                }
            }
            let image = self.model.config.image(name);
            let pinned = images.iter().find(|one| one.name == image);
            service.image = Some(pinned.map_or(image, |one| one.reference.clone()));
        }
        for file in config
            .secrets
            .values_mut()
            .chain(config.configs.values_mut())
            .filter_map(|one| one.file.as_mut())
        {
            *file = Text::from_path(&self.relocate(&file.path(), directory));
        }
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
        let link = self.model.invocation.files.first().and_then(|file| override_link(file));
        let excluded = self
            .replicated
            .iter()
            .map(PathBuf::as_path)
            .chain(link.iter().filter_map(|it| Some(Path::new(it.file_name()?))));
        tar.args(
            excluded
                .filter(|it| *it != Path::new(""))
                .map(|it| format!("--exclude=./{}", it.display())),
        );
        let mut names = Vec::new();
        for file in &self.files {
            names.extend(
                Path::new(".").join(file).as_os_str().as_encoded_bytes().iter().chain(&[0]),
            );
        }
        tar.args(["--null", "--files-from=-"]);
        let (reader, mut writer) = io::pipe().map_err(GuardError::system("pack the project"))?;
        tar.stdin(reader);
        // If tar ends early, its own error says why.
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
