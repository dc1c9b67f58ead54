//! The images of a project on this machine, and whether they may run on the application's data.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::docker::Docker;
use crate::error::GuardError;
use litefs_py_base::durable;
use litefs_py_mesh::http::percent_encode_path;

/// This file in the application's directory has the image that each service ran last. A restore takes it back together
/// with the data.
pub const RECORD_FILE: &str = "images.json";

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Image {
    pub id: String,
    /// The names under which a registry has it. They are the same for all architectures.
    #[serde(default)]
    pub repo_digests: Option<Vec<String>>,
    /// In the format of RFC 3339.
    #[serde(default)]
    created: String,
    #[serde(default)]
    pub size: u64,
    #[serde(default, skip_serializing)]
    config: Value,
}

/// By the names of the services.
pub type Images = BTreeMap<String, Image>;

impl Image {
    pub async fn find(docker: &Docker, name: &str) -> Result<Option<Self>, GuardError> {
        docker.get(&format!("/images/{}/json", percent_encode_path(name))).await
    }

    pub fn volumes(&self) -> Vec<PathBuf> {
        let declared = self.config["Volumes"].as_object().into_iter().flatten();
        declared.map(|(path, _)| Path::new("/").join(path).components().collect()).collect()
    }

    pub(super) fn is_older_than(&self, other: &Self) -> bool {
        let mut digests = self.repo_digests.iter().flatten();
        let is_same = digests.any(|one| other.repo_digests.iter().flatten().any(|it| it == one));
        let seconds = |image: &Self| image.created.chars().take(19).collect::<String>();
        !is_same && self.id != other.id && seconds(self) < seconds(other)
    }
}

/// Fails if one is missing. `names` has the image of each service.
pub async fn find_all(
    docker: &Docker,
    names: &BTreeMap<String, String>,
) -> Result<Images, GuardError> {
    let mut images = Images::new();
    for (service, name) in names {
        let missing =
            || GuardError::Obstacle(format!("it lacks the image {name}; pull or build it"));
        images.insert(service.clone(), Image::find(docker, name).await?.ok_or_else(missing)?);
    }
    Ok(images)
}

fn recorded(data: &Path) -> Images {
    let bytes = fs::read(data.join(RECORD_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// A tag such as `latest` can differ between machines, and an older version may damage data that a newer one has
/// migrated. Blocks.
pub fn check_age(images: &Images, data: &Path) -> Result<(), GuardError> {
    let last = recorded(data);
    let is_older = |(service, image): &(&String, &Image)| {
        last.get(*service).is_some_and(|last| image.is_older_than(last))
    };
    images.iter().find(is_older).map_or(Ok(()), |(service, _)| {
        Err(GuardError::Obstacle(format!(
            "its image of {service} is older than the last one that ran; pull it, or remove {} to go back",
            data.join(RECORD_FILE).display()
        )))
    })
}

/// Blocks.
pub fn record(images: &Images, data: &Path) -> io::Result<()> {
    let (path, bytes) = (data.join(RECORD_FILE), serde_json::to_vec_pretty(images)?);
    if fs::read(&path).is_ok_and(|known| known == bytes) {
        Ok(())
    } else {
        durable::write(&path, &bytes)
    }
}
