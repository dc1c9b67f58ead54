//! The images of a project on this machine, and whether they may run on the application's data.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::containers::Settings;
use super::docker::Docker;
use crate::error::GuardError;
use crate::tool;
use litefs_py_base::{durable, hex};
use litefs_py_mesh::http::percent_encode_path;

/// This file in the application's directory has the image that each service ran last. A restore takes it back together
/// with the data.
pub const RECORD_FILE: &str = "images.json";

/// How many ids and digests of earlier images the record has for each service.
const REPLACED_MAX: usize = 48;

#[derive(Debug, Clone, Serialize, Deserialize)]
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
    architecture: String,
    #[serde(default, skip_serializing)]
    pub(super) config: Option<Settings>,
    #[serde(default, rename = "RootFS", skip_serializing)]
    root: Root,
    /// A hash of its layers, its time and its settings. Its id is the digest of its configuration in Docker's classic store,
    /// and that of its manifest in containerd's (`daemon/containerd/image_inspect.go` in moby), but this is the same in both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    /// In the record: the ids and the digests of the images that have run before this one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Root {
    layers: Vec<String>,
}

/// By the names of the services.
pub type Images = BTreeMap<String, Image>;

impl Image {
    pub async fn find(docker: &Docker, name: &str) -> Result<Option<Self>, GuardError> {
        let path = format!("/images/{}/json", percent_encode_path(name));
        Ok(docker.get(&path).await?.map(Self::with_content))
    }

    pub(super) fn with_content(self) -> Self {
        let Settings { env, cmd, entrypoint, user, labels, .. } =
            self.config.clone().unwrap_or_default();
        let lists = [env, cmd, entrypoint].map(Option::unwrap_or_default);
        let parts = json!([
            self.root.layers,
            self.created_second(),
            lists,
            user,
            labels.unwrap_or_default()
        ]);
        Self { content: Some(hex(&Sha256::digest(parts.to_string()))), ..self }
    }

    fn created_second(&self) -> Option<i64> {
        self.created.parse().ok().map(jiff::Timestamp::as_second)
    }

    pub fn volumes(&self) -> Vec<PathBuf> {
        let declared = self.config.iter().flat_map(|config| config.volumes.iter().flatten());
        declared.map(|(path, _)| Path::new("/").join(path).components().collect()).collect()
    }

    fn names(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.id).chain(&self.content).chain(self.repo_digests.iter().flatten())
    }

    pub fn is_same_as(&self, other: &Self) -> bool {
        self.names().any(|name| other.names().any(|it| it == name))
    }

    /// Reproducible builds all have the same time, so an image is also older than one that has replaced it.
    pub fn is_older_than(&self, other: &Self) -> bool {
        let was_replaced = self.names().any(|name| other.replaced.contains(name));
        !self.is_same_as(other) && (was_replaced || self.created_second() < other.created_second())
    }

    /// Fails unless this machine can make a container of it. With containerd's store, Docker lists images that lack their
    /// layers (moby, issue 49473).
    pub(super) async fn check_usable(
        &self,
        docker: &Docker,
        service: &str,
    ) -> Result<(), GuardError> {
        let unusable = |why: String| {
            GuardError::Obstacle(format!("it cannot run the image of {service}: {why}"))
        };
        let version: serde_json::Value = docker.get("/version").await?.unwrap_or_default();
        let own = version["Arch"].as_str().unwrap_or_default();
        let its = self.architecture.as_str();
        let emulators = fs::read_dir("/proc/sys/fs/binfmt_misc").into_iter().flatten().flatten();
        let is_emulated =
            emulators.into_iter().any(|it| it.file_name().to_string_lossy().starts_with("qemu"));
        if !(own == its
            || its.is_empty()
            || matches!((own, its), ("amd64", "386") | ("arm64", "arm"))
            || is_emulated)
        {
            return Err(unusable(format!("that is for {its}, and this machine is {own}")));
        }
        let mut create = tool::command("docker");
        create.args(["create", "--pull=never", "--network=none", "--entrypoint=true", &self.id]);
        let container =
            tool::output_async(create).await.map_err(|error| unusable(error.to_string()))?;
        docker.delete(&format!("/containers/{container}?v=1")).await
    }
}

/// Fails if one is missing. `names` has the image of each service.
pub async fn find_all(
    docker: &Docker,
    names: &BTreeMap<String, String>,
) -> Result<Images, GuardError> {
    let mut images = Images::new();
    for (service, name) in names {
        let missing = || GuardError::MissingImage(name.clone());
        images.insert(service.clone(), Image::find(docker, name).await?.ok_or_else(missing)?);
    }
    Ok(images)
}

fn recorded(data: &Path) -> Images {
    let bytes = fs::read(data.join(RECORD_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Rule 125: a tag such as `latest` can differ between machines, and an older version may damage data that a newer one has
/// migrated. Blocks.
pub fn check_age(images: &Images, data: &Path) -> Result<(), GuardError> {
    let Some(service) = first_older(images, data) else { return Ok(()) };
    Err(GuardError::Obstacle(format!(
        "its image of {service} is older than the last one that ran; get the newer one, or remove {} to go back",
        data.join(RECORD_FILE).display()
    )))
}

/// The first service whose image is older than the one that has run last. Blocks.
pub fn first_older<'a>(images: &'a Images, data: &Path) -> Option<&'a String> {
    let last = recorded(data);
    let is_older = |(service, image): &(&String, &Image)| {
        last.get(*service).is_some_and(|last| image.is_older_than(last))
    };
    images.iter().find(is_older).map(|(service, _)| service)
}

/// Blocks.
pub fn record(images: &Images, data: &Path) -> io::Result<()> {
    let mut all = recorded(data);
    for (service, image) in images {
        let mut new = image.clone();
        if let Some(last) = all.remove(service) {
            if last.is_same_as(image) {
                // A record of version 0.5 has no content.
                new = Image { content: new.content, ..last };
            } else {
                new.replaced =
                    last.names().chain(&last.replaced).take(REPLACED_MAX).cloned().collect();
            }
        }
        all.insert(service.clone(), new);
    }
    let path = data.join(RECORD_FILE);
    let bytes = serde_json::to_vec_pretty(&all)?;
    if fs::read(&path).is_ok_and(|known| known == bytes) {
        Ok(())
    } else {
        durable::write(&path, &bytes)
    }
}
