//! Implements `app remove --copy-to DIR`, which hands an application back to this machine, to run without the cluster.
//!
//! The application's *places*, the directories and files that the cluster has kept on the replicated mount, are copied
//! into `DIR`, the *destination*. [`Handback::plan`] checks the destination, and [`Handback::copy`] does the rest while
//! the application is stopped:
//!
//! - A service or a command also gets the data at the *usual paths* where it expects them, such as `/var/lib/gitea`.
//!   The machine's outdated files there are renamed.
//! - A Compose project is set up to run from the destination, see [`compose`].

mod compose;

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::mirror::{Progress, copy_all};
use super::{Definition, Store};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::owners;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::Place;
use litefs_py_guard::settings::Settings;
use litefs_py_guard::tree::{remove_all, remove_tree};
use litefs_py_guard::usual_paths::{self, OwnFiles, free_name_beside};

/// The destination has this file while the copy is incomplete. It allows a repeated command to empty the destination.
const MARKER: &str = "litefs-py-app-remove-is-incomplete";

/// The plan for copying an application out of the cluster.
pub struct Handback {
    settings: Settings,
    /// The application's command, units or Compose project, with its places.
    payload: Payload,
    destination: PathBuf,
}

impl Handback {
    /// Checks that `destination` can take the copy, and changes nothing. `settings` are those with which this machine
    /// supervises the application.
    pub async fn plan(settings: Settings, destination: PathBuf) -> Result<Self, GuardError> {
        let is_empty = match fs::read_dir(&destination) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let payload = Payload::resolve(&settings).await?;
        let mut usual_paths = payload.places.iter().filter_map(|place| place.usual_path.as_ref());
        // A clone is a test copy of another application, which owns the usual paths.
        let is_clone = settings.mode.clone_spec().is_some();
        if is_clone {
            let why = format!(
                "a clone cannot be handed back; copy {} instead",
                settings.app_directory().display()
            );
            return Err(GuardError::Usage(why));
        }
        let why = if destination.starts_with(&settings.mount) {
            "it is on the mount"
        } else if usual_paths.any(|path| destination.starts_with(path)) {
            "it is in a directory of the application"
        } else if !is_empty && !destination.join(MARKER).exists() {
            "it is not an empty directory"
        } else {
            return Ok(Self { settings, payload, destination });
        };
        Err(GuardError::Input(format!(
            "--copy-to {}: {why}; choose another",
            destination.display()
        )))
    }

    /// The places whose usual paths get the present data, each with that path. A Compose project has none.
    pub fn places_with_usual_paths(&self) -> impl Iterator<Item = (&Place, &PathBuf)> {
        let places = if self.payload.project().is_none() { &self.payload.places[..] } else { &[] };
        places.iter().filter_map(|place| Some((place, place.usual_path.as_ref()?)))
    }

    /// Makes the copy. Returns the shell command that starts the plain installation, or `None` if the application is a
    /// command.
    pub fn copy(
        &self,
        definition: &Definition,
        store: &Store,
        progress: Progress<'_>,
    ) -> Result<Option<String>, GuardError> {
        let destination = &self.destination;
        let cannot_write = failed("write to", destination);
        prepare_destination(destination).map_err(&cannot_write)?;
        let command = match (&definition.project, self.payload.compose_layout.as_deref()) {
            (Some(project), Some((model, layout))) => {
                Some(self.copy_project(project, model, layout, store, progress)?)
            }
            _ => self.copy_places(progress)?,
        };
        fs::remove_file(destination.join(MARKER)).map_err(cannot_write)?;
        Ok(command)
    }

    /// Copies the data of a service or a command to the destination and to the usual paths. Returns the command that
    /// enables and starts the service, or `None` if the application is a command.
    fn copy_places(&self, progress: Progress<'_>) -> Result<Option<String>, GuardError> {
        let data = self.settings.app_directory();
        // If the owners' names were recorded, first give the files on the mount the uids and gids that these names have
        // on this machine. The copies inherit them.
        if let Some(recorded) = self.payload.observation_with_owners() {
            let skipped_paths = &[];
            owners::renumber_owners(&data, recorded, skipped_paths)
                .map_err(failed("change the owners in", &data))?;
        }
        copy_all(&self.settings.name, &data, &self.destination, progress)?;
        // Unmount what the cluster has mounted at the usual paths. Outdated files that it has renamed are not put back.
        if let Some(local_directory) = &self.payload.takeover_directory {
            usual_paths::give_back(local_directory, OwnFiles::LeaveAside)?;
        }
        for (place, usual_path) in self.places_with_usual_paths() {
            free_usual_path(usual_path)?;
            let copy = self.destination.join(&place.path_on_mount);
            if copy.exists() {
                copy_all(&place.label, &copy, usual_path, progress)?;
                // Without recorded owners, the files go to the units' user.
                if let Some(units) = self.payload.units()
                    && self.payload.observation_with_owners().is_none()
                {
                    let path_seen_by_units = usual_path;
                    units
                        .chown_to_service_user(usual_path, path_seen_by_units)
                        .map_err(failed("change the owner of", usual_path))?;
                }
            }
        }
        let Some(units) = self.payload.units() else { return Ok(None) };
        let command = units.enabling_command().map_err(GuardError::system("ask systemd"))?;
        Ok(Some(command))
    }
}

/// Clears a usual path for the copy. It can still have the machine's outdated files, if the cluster has mounted over
/// them instead of renaming them. An empty file or directory is removed, and anything else is renamed.
fn free_usual_path(usual_path: &Path) -> Result<(), GuardError> {
    let is_empty_file =
        usual_path.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() == 0);
    if is_empty_file {
        return remove_all(usual_path).map_err(failed("remove", usual_path));
    }
    if !usual_path.exists() {
        return Ok(());
    }
    // This removes only an empty directory.
    let is_removed = fs::remove_dir(usual_path).is_ok();
    if is_removed {
        return Ok(());
    }
    fs::rename(usual_path, free_name_beside(usual_path)).map_err(failed("rename", usual_path))
}

/// Marks the destination as incomplete, and removes what an interrupted attempt has left there. Fails if it has any other
/// content, which may have come while the application was being stopped.
fn prepare_destination(destination: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(destination)?;
    let marker = destination.join(MARKER);
    if !marker.exists() {
        if fs::read_dir(destination)?.next().is_some() {
            return Err(io::ErrorKind::DirectoryNotEmpty.into());
        }
        return fs::write(marker, "");
    }
    for entry in fs::read_dir(destination)? {
        let path = entry?.path();
        if path != marker && fs::remove_file(&path).is_err() {
            remove_tree(&path).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_an_interrupted_copy_has_left_is_removed() {
        let destination = tempfile::tempdir().unwrap();
        let file = destination.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(prepare_destination(destination.path()).is_err() && file.exists());
        fs::write(destination.path().join(MARKER), "").unwrap();
        prepare_destination(destination.path()).unwrap();
        assert!(!file.exists());
    }
}
