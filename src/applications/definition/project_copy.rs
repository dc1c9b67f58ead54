//! The stored form of a Docker Compose project: the user's files, the resolved configuration and the pinned images.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use litefs_py_guard::compose::Invocation;
use litefs_py_guard::compose::config::Config;

/// The part of a definition that describes a Compose project. Its archives are separate files beside the definitions, in
/// the *store* on the mount, where each file's *id* is the hash of its content.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProjectCopy {
    /// The user's Compose files, on the machine where the definition was made.
    pub files: Vec<PathBuf>,
    /// The id of a tar file with the project's small files.
    pub(super) archive: String,
    /// The configuration that the guards run: the output of `docker compose config` for `files`, with the paths of the
    /// installed copy and the pinned images.
    pub(super) model: Value,
    pub(super) images: Vec<PinnedImage>,
    /// The options of `docker compose` with which updates read the user's project. This is `None` for a clone, and for a
    /// definition of litefs-py 0.3, which passed nothing but `files`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invocation: Option<Invocation>,
}

/// A container image, fixed to one exact version.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PinnedImage {
    /// The name in the user's Compose file, such as `shop:latest`.
    pub name: String,
    /// A digest or a generated tag, which never means another image.
    pub reference: String,
    /// The exported image. `None` means that the machines pull `reference` from a registry.
    pub archive: Option<ImageArchive>,
}

/// The ids of the files in the store that hold the output of `docker save`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ImageArchive {
    Whole(String),
    /// The archive is the concatenation of these files.
    Pieces(Vec<String>),
}

impl ImageArchive {
    pub fn ids(&self) -> &[String] {
        match self {
            Self::Whole(id) => std::slice::from_ref(id),
            Self::Pieces(ids) => ids,
        }
    }
}

impl ProjectCopy {
    pub fn model(&self) -> &Value {
        &self.model
    }

    /// Parses [`Self::model`].
    pub(super) fn config(&self) -> serde_json::Result<Config> {
        Config::deserialize(&self.model)
    }

    /// The ids of all its files in the store.
    pub(super) fn stored_files(&self) -> impl Iterator<Item = &String> {
        let archives = self.images.iter().filter_map(|image| image.archive.as_ref());
        archives.flat_map(ImageArchive::ids).chain([&self.archive])
    }

    /// The directory of the user's Compose files.
    pub fn directory(&self) -> &Path {
        self.files.first().and_then(|file| file.parent()).unwrap_or(Path::new("/"))
    }

    pub(super) fn name(&self) -> &str {
        self.model["name"].as_str().unwrap_or_default()
    }
}
