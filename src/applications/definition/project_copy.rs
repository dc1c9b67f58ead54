//! The part of a definition that stands for a Compose project.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use litefs_py_guard::compose::Invocation;
use litefs_py_guard::compose::config::Config;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ProjectCopy {
    /// The user's Compose files, on the machine where the definition was made.
    pub files: Vec<PathBuf>,
    /// The id of a tar file with the project's small files.
    pub(super) archive: String,
    /// The Compose file that the guards run.
    pub(super) model: Value,
    pub(super) images: Vec<PinnedImage>,
    /// How Compose reads the user's project. Version 0.3 gave it nothing but the files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invocation: Option<Invocation>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct PinnedImage {
    /// The name in the user's file.
    pub name: String,
    /// A name that never means another image.
    pub reference: String,
    /// It has one if no registry has the image.
    pub archive: Option<ImageArchive>,
}

/// The ids of the files in the store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(super) enum ImageArchive {
    Whole(String),
    /// One after the other, they are the archive.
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

    pub(super) fn config(&self) -> serde_json::Result<Config> {
        Config::deserialize(&self.model)
    }

    /// The ids of all its files in the store.
    pub(super) fn stored_files(&self) -> impl Iterator<Item = &String> {
        let archives = self.images.iter().filter_map(|image| image.archive.as_ref());
        archives.flat_map(ImageArchive::ids).chain([&self.archive])
    }

    /// The user's own directory.
    pub fn directory(&self) -> &Path {
        self.files.first().and_then(|file| file.parent()).unwrap_or(Path::new("/"))
    }

    pub(super) fn name(&self) -> &str {
        self.model["name"].as_str().unwrap_or_default()
    }
}
