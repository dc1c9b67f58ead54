//! The container images of a Compose project on this machine, and whether they may run on the application's data.
//!
//! A tag such as `latest` can mean another image on each machine, and an older version may damage data that a newer one
//! has migrated. So before each start, the *guard* (the process that supervises the project) [`record`]s the images in
//! the application's replicated directory. A machine whose images are older than the recorded ones fails [`check_age`],
//! and does not take over.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::containers::ContainerConfig;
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

/// An image, as the engine describes it (`GET /images/{name}/json`), and as [`RECORD_FILE`] stores it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Image {
    pub id: String,
    /// The names under which a registry has it. They are the same for all architectures.
    #[serde(default)]
    pub repo_digests: Option<Vec<String>>,
    /// When it was built, in the format of RFC 3339.
    #[serde(default)]
    created: String,
    #[serde(default)]
    pub size: u64,
    #[serde(default, skip_serializing)]
    architecture: String,
    /// The defaults for its containers.
    #[serde(default, skip_serializing)]
    pub(super) config: Option<ContainerConfig>,
    #[serde(default, rename = "RootFS", skip_serializing)]
    root: Root,
    /// A hash of its layers, its time and its settings. Unlike the id, this is the same in both of Docker's image
    /// stores. The id is the digest of its configuration in the classic store, and that of its manifest in containerd's
    /// (`daemon/containerd/image_inspect.go` in moby).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    /// The ids, hashes and digests of the images that have run before this one. Only an image from [`RECORD_FILE`] has
    /// any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaced: Vec<String>,
}

/// The digests of an image's layers.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Root {
    layers: Vec<String>,
}

/// The image of each service, by the service's name.
pub type Images = BTreeMap<String, Image>;

impl Image {
    /// Inspects the image with this name or id. Returns `None` if this machine lacks it.
    pub async fn find(docker: &Docker, name: &str) -> Result<Option<Self>, GuardError> {
        let path = format!("/images/{}/json", percent_encode_path(name));
        Ok(docker.get(&path).await?.map(Self::with_content))
    }

    /// Fills in the field `content`, the hash that identifies the image in any image store.
    pub(super) fn with_content(self) -> Self {
        let ContainerConfig { env, cmd, entrypoint, user, labels, .. } =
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

    /// The paths that the image declares with `VOLUME`.
    pub fn volumes(&self) -> Vec<PathBuf> {
        let declared = self.config.iter().flat_map(|config| config.volumes.iter().flatten());
        declared.map(|(path, _)| Path::new("/").join(path).components().collect()).collect()
    }

    /// All that identifies this image: its id, its content hash and its digests in registries.
    fn identifiers(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.id).chain(&self.content).chain(self.repo_digests.iter().flatten())
    }

    /// Whether the two have an identifier in common. The builds of one release for two architectures count as the same,
    /// because they share a digest in the registry.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.identifiers().any(|name| other.identifiers().any(|it| it == name))
    }

    /// Whether this image was built before `other`, or has been replaced by it. The second test is needed because
    /// reproducible builds all have the same time.
    pub fn is_older_than(&self, other: &Self) -> bool {
        let was_replaced = self.identifiers().any(|name| other.replaced.contains(name));
        let was_built_earlier = match (self.created_second(), other.created_second()) {
            (Some(own), Some(others)) => own < others,
            // An unknown time counts as earlier than any known one.
            (None, Some(_)) => true,
            (_, None) => false,
        };
        !self.is_same_as(other) && (was_replaced || was_built_earlier)
    }

    /// Fails unless this machine can make a container of the image. It finds that out by creating and removing one,
    /// because with containerd's store, Docker also lists images that lack their layers (moby, issue 49473).
    pub(super) async fn check_usable(
        &self,
        docker: &Docker,
        service: &str,
    ) -> Result<(), GuardError> {
        let unusable = |why: String| {
            GuardError::Obstacle(format!("it cannot run the image of {service}: {why}"))
        };
        let version: serde_json::Value = docker.get("/version").await?.unwrap_or_default();
        let machine_arch = version["Arch"].as_str().unwrap_or_default();
        let image_arch = self.architecture.as_str();
        let runs_natively = machine_arch == image_arch
            || image_arch.is_empty()
            || matches!((machine_arch, image_arch), ("amd64", "386") | ("arm64", "arm"));
        // If QEMU is registered with the kernel, any architecture is taken to work.
        let has_emulator = fs::read_dir("/proc/sys/fs/binfmt_misc")
            .into_iter()
            .flatten()
            .flatten()
            .any(|format| format.file_name().to_string_lossy().starts_with("qemu"));
        if !runs_natively && !has_emulator {
            return Err(unusable(format!(
                "that is for {image_arch}, and this machine is {machine_arch}"
            )));
        }
        let mut create = tool::command("docker");
        create.args(["create", "--pull=never", "--network=none", "--entrypoint=true", &self.id]);
        let container =
            tool::output_async(create).await.map_err(|error| unusable(error.to_string()))?;
        // `v=1` also removes the container's anonymous volumes.
        docker.delete(&format!("/containers/{container}?v=1")).await
    }
}

/// Inspects the images that `names` has for each service. Fails if one is missing.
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

/// Reads [`RECORD_FILE`] in the application's directory `data`. One that is missing or damaged is empty.
fn recorded(data: &Path) -> Images {
    let bytes = fs::read(data.join(RECORD_FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

/// Fails if one of the images is older than the one that has last run on the application's directory `data`.
/// This call blocks.
pub fn check_age(images: &Images, data: &Path) -> Result<(), GuardError> {
    let Some(service) = first_older(images, data) else { return Ok(()) };
    Err(GuardError::Obstacle(format!(
        "its image of {service} is older than the last one that ran; get the newer one, or remove {} to go back",
        data.join(RECORD_FILE).display()
    )))
}

/// The first service whose image is older than the one that has run last. This call blocks.
pub fn first_older<'a>(images: &'a Images, data: &Path) -> Option<&'a String> {
    let last = recorded(data);
    let is_older = |(service, image): &(&String, &Image)| {
        last.get(*service).is_some_and(|last| image.is_older_than(last))
    };
    images.iter().find(is_older).map(|(service, _)| service)
}

/// Records that these images run on the application's directory `data`, and remembers those that they replace.
/// This call blocks.
pub fn record(images: &Images, data: &Path) -> io::Result<()> {
    let mut all = recorded(data);
    for (service, image) in images {
        let mut new = image.clone();
        if let Some(last) = all.remove(service) {
            if last.is_same_as(image) {
                // Keep the entry with its history, and only add the content hash, which litefs-py 0.5 did not record.
                new = Image { content: new.content, ..last };
            } else {
                new.replaced =
                    last.identifiers().chain(&last.replaced).take(REPLACED_MAX).cloned().collect();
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
