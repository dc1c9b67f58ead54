//! Finds where this machine has the files of a project's replicated volumes without litefs-py.
//!
//! Each such volume is a [`Place`], a directory on the replicated mount. Its *usual path* (the field `original`) is in
//! the user's project directory, or is the directory of a Docker volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::json;

use super::layout::{Layout, Origin};
use super::project::Project;
use crate::error::GuardError;
use crate::places::Place;
use crate::settings::Settings;

/// A volume, as the engine describes it (`GET /volumes/{name}`).
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerVolume {
    driver: String,
    mountpoint: PathBuf,
    options: Option<BTreeMap<String, String>>,
}

impl Project {
    /// Fills in the usual path of each place.
    pub(super) async fn find_usual_paths(
        &self,
        layout: &mut Layout,
        settings: &Settings,
    ) -> Result<(), GuardError> {
        let unguarded = self.unguarded().await?;
        // If the guard runs a stored copy, a bind such as `./data` points into that copy. But if the application takes
        // the place of the user's project, which a test clone does not, its files are at `./data` in the user's
        // directory.
        let running_directory = self.running_directory().unwrap_or(Path::new("/"));
        let usual_directory = match self.user_directory() {
            Some(users_directory) if settings.mode.policy().replaces_original => users_directory,
            _ => running_directory,
        };
        for moved in &mut layout.moved {
            let place = &mut moved.place;
            match &moved.origin {
                // A bind from outside the project has its usual path already.
                Origin::Directory(source) => {
                    if let Ok(relative) = source.strip_prefix(running_directory) {
                        let usual_path = crate::tree::join(usual_directory, relative);
                        // The choices name single files by their usual paths, so only now can the place be found among them.
                        place.is_file |= settings.path_choices.files.contains(&usual_path);
                        place.usual_path = Some(usual_path);
                    }
                }
                // The Compose file binds this volume to a directory, which is its usual path.
                Origin::Volume(_) if place.usual_path.is_some() => {}
                Origin::Volume(name) => {
                    place.volume = Some(name.clone());
                    self.locate_volume(name, place).await?;
                }
                // Only a container that the user has started knows the random name of an anonymous volume.
                Origin::Anonymous { service, target } => {
                    let mut of_service = unguarded.iter().filter(|one| one.serves(service));
                    if let Some(name) =
                        of_service.find_map(|one| one.mount_at(target)?.name.as_ref())
                    {
                        self.locate_volume(name, place).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Sets the usual path of a place to the directory of the Docker volume `name`, if that volume exists. Fails if its
    /// files are not on the local disk.
    async fn locate_volume(&self, name: &str, place: &mut Place) -> Result<(), GuardError> {
        let Some(found) = self.docker.get::<DockerVolume>(&format!("/volumes/{name}")).await?
        else {
            return Ok(());
        };
        let options = found.options.unwrap_or_default();
        match (options.get("o"), options.get("device")) {
            // The volume is only another name for the directory `device`.
            (Some(flags), Some(device)) if flags.split(',').any(|flag| flag == "bind") => {
                place.usual_path = Some(device.into());
                place.volume = None;
            }
            (None, _) if found.driver == "local" => place.usual_path = Some(found.mountpoint),
            _ => {
                return Err(GuardError::Input(format!(
                    "cannot replicate {}, because its files are not on this machine's disk; give --local",
                    place.label
                )));
            }
        }
        Ok(())
    }

    /// Creates the Docker volume that a place stands for, unless it exists, and sets the place's usual path. The guard
    /// can then take that path over. Otherwise Docker would create a new, empty volume for any container that names it.
    pub async fn create_volume(&self, place: &mut Place) -> Result<(), GuardError> {
        let Some(name) = place.volume.clone() else { return Ok(()) };
        let key = place.path_on_mount.file_name().unwrap_or_default().to_string_lossy();
        let labels =
            json!({"com.docker.compose.project": self.name, "com.docker.compose.volume": key});
        self.docker.post("/volumes/create", &json!({"Name": name, "Labels": labels})).await?;
        self.locate_volume(&name, place).await
    }
}
