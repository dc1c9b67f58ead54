//! Gets the container images of a Compose project onto this machine, and decides how the other machines get the same.
//!
//! [`provide_images`] pulls and builds them before `app add` or `app update` makes its plan. [`choose_images`] then
//! *pins* each to one exact version: by its digest if a public registry has it, and otherwise by an archive, which
//! [`pack_image`] exports to the [`Store`] on the replicated mount.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value;

use crate::definition::Store;
use crate::definition::installation::Installation;
use crate::definition::project_copy::{ImageArchive, PinnedImage, ProjectCopy};
use litefs_py_guard::compose::config::Config;
use litefs_py_guard::compose::images::Image;
use litefs_py_guard::compose::{Docker, Invocation, Model, ProjectContainers};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::tool;
use litefs_py_mesh::http::percent_encode_path;

/// An image, and how the other machines get it.
pub(super) struct ChosenImage {
    pub image: Image,
    /// Its digest, or an archive that the store has already. `None` means that it still has to be exported.
    pub pinned: Option<PinnedImage>,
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

    let to_build = services_to_build(&config);
    let to_pull = services_to_pull(&config);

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

/// The services that this machine can build, because their build context is a URL or a directory that it has.
fn services_to_build(config: &Config) -> Vec<&String> {
    let is_available = |context: PathBuf| {
        // Compose has made all local paths absolute.
        let is_url = context.is_relative();
        is_url || context.is_dir()
    };
    let services = config.services.iter().filter(|(_, service)| {
        service.build.as_ref().is_some_and(|build| is_available(build.context.path()))
    });
    services.map(|(name, _)| name).collect()
}

/// The services whose image the project does not build. A service often names the image that another one builds, and
/// no registry has that.
fn services_to_pull(config: &Config) -> Vec<&String> {
    let buildable = config.services.iter().filter(|(_, service)| service.build.is_some());
    let built_images: Vec<_> = buildable.map(|(name, _)| config.image(name)).collect();
    config.services.keys().filter(|name| !built_images.contains(&config.image(name))).collect()
}

/// Finds the image of each service. The result's keys are the image names in the Compose file, such as `shop:latest`.
/// With `exports_all`, no registry is used.
pub(super) async fn choose_images(
    docker: &Docker,
    config: &Config,
    containers: Option<&ProjectContainers>,
    previous: Option<&ProjectCopy>,
    exports_all: bool,
) -> Result<BTreeMap<String, ChosenImage>, GuardError> {
    let mut chosen = BTreeMap::new();
    for service in config.services.keys() {
        // The name in the Compose file may have moved on to a newer image. So the image of the service's container
        // takes precedence, if that is running or was created by the application's supervisor.
        let name = config.image(service);
        let container = containers.and_then(|containers| containers.container_of(service));
        let container =
            container.filter(|container| container.is_running() || container.has_override());
        let name_or_id = container.map_or(&name, |container| &container.image);
        let Some(image) = Image::find(docker, name_or_id).await? else { continue };
        // Several services may name one image. The first decides, unless a later one has a container with a known image.
        let is_found_by_name = *name_or_id == name;
        if is_found_by_name && chosen.contains_key(&name) {
            continue;
        }
        let pinned = pin(docker, &name, &image, previous, exports_all).await?;
        chosen.insert(name, ChosenImage { image, pinned });
    }
    Ok(chosen)
}

/// Pins an image without exporting it: as the `previous` version of the project did if that has the same image, or else
/// by its digest in a public registry. Returns `None` if it has to be exported.
async fn pin(
    docker: &Docker,
    name: &str,
    image: &Image,
    previous: Option<&ProjectCopy>,
    exports_all: bool,
) -> Result<Option<PinnedImage>, GuardError> {
    let mut pinned = None;
    for earlier in previous.iter().flat_map(|previous| &previous.images) {
        let earlier_image = Image::find(docker, &earlier.reference).await?;
        if earlier_image.is_some_and(|earlier_image| earlier_image.id == image.id) {
            pinned = Some(PinnedImage { name: name.to_owned(), ..earlier.clone() });
        }
    }
    if exports_all {
        // A digest needs a registry, so only an archive will do.
        return Ok(pinned.filter(|pinned| pinned.archive.is_some()));
    }
    if pinned.is_some() {
        return Ok(pinned);
    }
    let digest = public_digest(docker, image).await;
    Ok(digest.map(|reference| PinnedImage { name: name.to_owned(), reference, archive: None }))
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

/// Exports an image of this machine to the store, so that the others need no registry. It gets a tag that is made of its
/// id, and so never names another image.
pub(in crate::definition) fn pack_image(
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
