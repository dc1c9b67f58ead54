//! Takes a Compose project from the user's directory into a definition: its resolved model, its files and its images.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::copying::size_of;
use super::installation::Installation;
use super::{Definition, Store};
use crate::compose::{
    Docker, Image, Layout, Model, bind_source, compose, escape, items, override_link, unescape,
};
use crate::error::GuardError;
use crate::places::Choices;
use crate::tool;
use litefs_py_base::report::size;
use litefs_py_mesh::http::percent_encode_path;

/// How much the files that the containers only read may have together.
const FILES_BYTES_MAX: u64 = 256 << 20;

/// The other files at the top of the project are kept up to this size, for the day when it is handed back.
const OWN_FILE_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProjectCopy {
    /// The user's Compose files, on the machine where the definition was made.
    pub files: Vec<PathBuf>,
    /// The id of a tar file with the project's small files.
    pub(super) archive: String,
    /// The Compose file that the guards run.
    pub(super) model: Value,
    pub(super) images: Vec<PinnedImage>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PinnedImage {
    /// The name in the user's file.
    pub name: String,
    /// A name that never means another image.
    pub reference: String,
    /// The id of its archive, if no registry has it.
    pub archive: Option<String>,
}

/// What will be taken. Making it changes nothing.
pub struct Capture {
    model: Model,
    /// Relative to the project's directory.
    files: BTreeSet<PathBuf>,
    /// The paths in the project's directory that stay where they are.
    local: Vec<PathBuf>,
    /// By their names in the user's file, each with its digest if the machines can pull that.
    images: BTreeMap<String, (Image, Option<String>)>,
}

/// The digest of an image, if a registry hands that out without a login.
async fn public_digest(docker: &Docker, image: &Image) -> Option<String> {
    for digest in image.repo_digests.iter().flatten() {
        let path = format!("/distribution/{}/json", percent_encode_path(digest));
        if matches!(docker.get::<Value>(&path).await, Ok(Some(_))) {
            return Some(digest.clone());
        }
    }
    None
}

/// Pulls the newest images of the user's project, except those that it builds.
pub fn pull_images(given: &[PathBuf]) -> Result<(), GuardError> {
    let pulled = tool::output(compose(&Model::files(given)?).args(["pull", "--ignore-buildable"]));
    pulled.map(drop).map_err(GuardError::system("pull the images"))
}

/// Pulls the images of the user's project that this machine lacks, and builds the others.
pub fn provide_images(given: &[PathBuf]) -> Result<(), GuardError> {
    let files = Model::files(given)?;
    for step in [&["pull", "--ignore-buildable", "--policy=missing"][..], &["build"]] {
        tool::output(compose(&files).args(step)).map_err(GuardError::system("get the images"))?;
    }
    Ok(())
}

/// Stores the output of a program.
fn store_output(store: &Store, mut command: Command) -> Result<String, GuardError> {
    let failed = GuardError::system("pack the project");
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(&failed)?;
    let mut output: Box<dyn Read> =
        child.stdout.take().map_or(Box::new(io::empty()), |output| Box::new(output));
    let stored = store.put(&mut output);
    drop(output);
    let ended = tool::judge(&command, child.wait_with_output());
    stored.and_then(|id| ended.map(|_| id).map_err(failed))
}

impl Capture {
    /// With `copies_images`, no machine will need a registry.
    pub(super) async fn plan(
        docker: &Docker,
        (model, layout): &(Model, Layout),
        choices: &Choices,
        copies_images: bool,
    ) -> Result<Self, GuardError> {
        let mut images = BTreeMap::new();
        for (service, _) in model.services() {
            let name = model.image(service);
            if let Some(image) = Image::find(docker, &name).await? {
                let digest = if copies_images { None } else { public_digest(docker, &image).await };
                images.insert(name, (image, digest));
            }
        }
        let directory = model.directory();
        let secrets = ["secrets", "configs"].iter().filter_map(|kind| model.json[kind].as_object());
        let secrets = secrets.flat_map(|all| all.values()).map(|one| unescape(&one["file"]));
        let used = layout.local.iter().cloned().chain(secrets).chain(model.files.iter().cloned());
        let (local, mut files): (Vec<_>, Vec<_>) =
            used.filter(|path| path.starts_with(directory)).partition(|it| choices.is_local(it));
        files.retain(|path| path.exists());
        let largest = files.iter().max_by_key(|path| size_of(path));
        let bytes: u64 = files.iter().map(|path| size_of(path)).sum();
        if let Some(largest) = largest.filter(|_| bytes > FILES_BYTES_MAX) {
            return Err(GuardError::Input(format!(
                "the project's read-only files have more than {}; give --replicate {1} or --local {1}",
                size(FILES_BYTES_MAX),
                largest.display()
            )));
        }
        let is_small = |it: &fs::DirEntry| {
            // The guard's override is a link.
            (!it.path().is_symlink() || it.file_name() == ".env")
                && it
                    .path()
                    .metadata()
                    .is_ok_and(|it| it.is_file() && it.len() <= OWN_FILE_BYTES_MAX)
        };
        let own = fs::read_dir(directory).into_iter().flatten().flatten().filter(is_small);
        files.extend(own.map(|entry| entry.path()).filter(|path| !choices.is_local(path)));
        let files = files
            .iter()
            .filter_map(|path| Some(Path::new(".").join(path.strip_prefix(directory).ok()?)));
        Ok(Self { model: model.clone(), files: files.collect(), local, images })
    }

    /// Each image, with its size if it is copied through the mount.
    pub fn images(&self) -> impl Iterator<Item = (&String, Option<u64>)> {
        self.images
            .iter()
            .map(|(name, (image, digest))| (name, digest.is_none().then_some(image.size)))
    }

    /// Whether this path of the project becomes a part of the definition.
    pub fn includes(&self, path: &Path) -> bool {
        path.starts_with(self.model.directory()) && !self.local.iter().any(|it| it == path)
    }

    fn store_images(&self, store: &Store) -> Result<Vec<PinnedImage>, GuardError> {
        let pin = |(name, (image, digest)): (&String, &(Image, Option<String>))| {
            let name = name.clone();
            if let Some(digest) = digest {
                return Ok(PinnedImage { name, reference: digest.clone(), archive: None });
            }
            let reference =
                format!("localhost/litefs-py:{}", image.id.trim_start_matches("sha256:"));
            let tagged = tool::docker(&["tag", &image.id, &reference]);
            tagged.map_err(GuardError::system("pack the project"))?;
            let mut save = tool::command("docker");
            save.args(["save", &reference]);
            Ok(PinnedImage { name, reference, archive: Some(store_output(store, save)?) })
        };
        self.images.iter().map(pin).collect()
    }

    /// The model for a copy of the project in `directory`.
    fn relocated(&self, directory: &Path, images: &[PinnedImage]) -> Value {
        let relocate = |value: &mut Value, path: PathBuf| {
            if let Some(within) =
                path.strip_prefix(self.model.directory()).ok().filter(|_| self.includes(&path))
            {
                *value = escape(&directory.join(within)).into();
            }
        };
        let mut model = self.model.json.clone();
        for (name, original) in self.model.services() {
            let service = &mut model["services"][name];
            for (at, entry) in items(&original["volumes"]).enumerate() {
                if let Some(source) = bind_source(entry) {
                    relocate(&mut service["volumes"][at]["source"], source);
                }
            }
            let image = self.model.image(name);
            let pinned = images.iter().find(|one| one.name == image);
            service["image"] = pinned.map_or(image.clone(), |one| one.reference.clone()).into();
            for key in ["build", "develop", "env_file", "profiles", "pull_policy"] {
                service.as_object_mut().and_then(|keys| keys.remove(key));
            }
        }
        for kind in ["secrets", "configs"] {
            let all = model.get_mut(kind).and_then(Value::as_object_mut).into_iter().flatten();
            for file in all.filter_map(|(_, one)| one.get_mut("file")) {
                relocate(file, unescape(file));
            }
        }
        model
    }

    /// Writes the archives to the store, and completes the definition.
    pub(super) fn store(
        &self,
        store: &Store,
        installation: &Installation,
        definition: &mut Definition,
    ) -> Result<(), GuardError> {
        let images = self.store_images(store)?;
        let mut tar = tool::command("tar");
        tar.args([
            "--create",
            "--file=-",
            "--dereference",
            "--numeric-owner",
            "--sort=name",
            "--directory",
        ]);
        tar.arg(self.model.directory());
        let link = self.model.files.first().and_then(|file| override_link(file));
        tar.args(
            link.iter()
                .filter_map(|it| it.file_name())
                .map(|it| format!("--exclude=./{}", it.display())),
        );
        tar.arg("--").args(&self.files);
        let archive = store_output(store, tar)?;
        let model = self.relocated(&installation.project_directory(), &images);
        let file = installation.compose_file().display().to_string();
        definition.options.insert("compose".to_owned(), vec![file]);
        if let Some(replicate) = definition.options.get_mut("replicate") {
            for path in replicate {
                if let Ok(within) = Path::new(path).strip_prefix(self.model.directory()) {
                    *path = installation.project_directory().join(within).display().to_string();
                }
            }
        }
        definition.project =
            Some(ProjectCopy { files: self.model.files.clone(), archive, model, images });
        Ok(())
    }
}
