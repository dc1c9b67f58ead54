//! Shows an application's replicated data at its *usual paths*, such as `/var/lib/gitea`, while it runs on this machine.
//!
//! Each directory or file that is kept on the replicated mount is a [`Place`]. Before a start, the process that
//! supervises the application (its *guard*) bind-mounts the place at its usual path on the host. So a service keeps its
//! whole sandbox, and other programs see the data too. For an application that was started by hand, that is all
//! ([`bind_over_own_files`]).
//!
//! For an application that `litefs-py app add` has taken over, [`UsualPaths`] does more, on each machine:
//!
//! 1. [`UsualPaths::take`] *sets aside* the machine's own files, by renaming them to `/var/lib/gitea.before-litefs-py`.
//!    It then mounts a *cover* at `/var/lib/gitea`, which makes reading and writing fail.
//! 2. While the application runs here, [`UsualPaths::bind`] mounts the data on top of the cover.
//! 3. When it stops, [`UsualPaths::unbind`] removes that mount, and the cover shows again.
//! 4. [`UsualPaths::release`] removes the cover, and can rename the machine's own files back.
//!
//! The module [`mounting`] says how a cover works, and [`managed_path`] how each step treats a Docker volume. All
//! functions here block the calling thread.
//!
//! # Rules
//!
//! - **A usual path has the live data, or fails.** An application's usual paths show its live data while it runs on
//!   that machine, and fail otherwise. Without this, the nightly backup saves the files from before `app add` for a
//!   year, and reports success.

mod managed_path;
mod mounting;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, mount_remount};

use self::managed_path::{ManagedPath, MountPoint, choose_aside_path};
use self::mounting::{bind_at, is_bind, is_cover, unmount_all};
use crate::error::GuardError;
use crate::paths::resolve;
use crate::places::Place;
use crate::tree::{join, unless_removed};
use litefs_py_base::durable;

pub use managed_path::free_name_beside;

/// systemd keeps the directories of dynamic users here, and only root may enter it (`systemd.exec(5)`).
pub const PRIVATE_STATE: &str = "/var/lib/private";

/// What a machine had at a path before the application was added gets this suffix.
pub const ASIDE_SUFFIX: &str = ".before-litefs-py";

/// The data of a Docker volume is mounted in here, and the volume's own directory `_data` becomes a link to that mount.
/// Docker refuses to remove such a volume. If the data were mounted at `_data` itself, `docker volume rm` would delete
/// all replicated files (`Remove` in moby's `volume/local/local.go`).
const VOLUMES: &str = "/var/lib/litefs-py-volumes";

/// This file lists the managed paths of one application.
const STATE_FILE: &str = "usual-paths.json";

/// The usual paths that one application has taken over on this machine.
pub struct UsualPaths {
    /// The application's directory on this machine's own disk, which has its description and the [`STATE_FILE`].
    installation: PathBuf,
    taken: Vec<ManagedPath>,
}

/// Shows a place from the application's directory `data` at its usual path, and hides what the machine has there. This
/// is all that happens to the paths of an application that has no [`UsualPaths`].
pub fn bind_over_own_files(place: &Place, data: &Path) -> io::Result<()> {
    let Some(point) = place.usual_path.as_deref().and_then(resolve) else { return Ok(()) };
    bind_at(&join(data, &place.path_on_mount), &point, place.is_file)
}

/// Undoes [`bind_over_own_files`].
pub fn unbind_from_own_files(place: &Place) {
    if let Some(point) = place.usual_path.as_deref().and_then(resolve) {
        unmount_all(&point, is_bind);
    }
}

/// What becomes of the machine's own files, which were set aside, when it gets a path back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnFiles {
    PutBack,
    LeaveAside,
}

/// Removes the covers and binds of the application whose local directory is `installation`, so that the paths are the
/// machine's again.
pub fn give_back(installation: &Path, own_files: OwnFiles) -> Result<(), GuardError> {
    let failed = GuardError::system("give the usual paths back");
    let mut paths = UsualPaths::load(installation).map_err(&failed)?;
    paths.release(own_files).map_err(failed)
}

impl UsualPaths {
    /// Reads the list of managed paths from the application's local directory. It is empty if no path was taken yet.
    pub fn load(installation: &Path) -> io::Result<Self> {
        let bytes = unless_removed(fs::read(installation.join(STATE_FILE)))?;
        let taken = bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?;
        Ok(Self { installation: installation.to_owned(), taken: taken.unwrap_or_default() })
    }

    fn store(&self) -> io::Result<()> {
        durable::write_with_mode(
            &self.installation,
            STATE_FILE,
            0o600,
            &serde_json::to_vec(&self.taken)?,
        )
    }

    /// Where this machine's own files of a place were set aside. Returns `None` if there were none, or if they are
    /// beneath the cover.
    pub fn aside(&self, place: &Place) -> Option<&PathBuf> {
        self.taken
            .iter()
            .find(|one| one.path_on_mount == place.path_on_mount)?
            .set_aside_at
            .as_ref()
    }

    /// Takes over the usual paths of these places, and gives all others back. It sets the machine's files aside and
    /// mounts the covers. Nothing may be running on those files.
    pub fn take(&mut self, places: &[Place]) -> io::Result<()> {
        // Give back the paths that are no longer among the places.
        self.release_where(|one| !places.iter().any(|place| one.is_for(place)), OwnFiles::PutBack)?;
        // Record each new path before anything is renamed, so that a crash cannot leave renamed files that no list names.
        for place in places {
            let Some(usual_path) = &place.usual_path else { continue };
            if !self.taken.iter().any(|one| one.is_for(place)) {
                self.taken.push(ManagedPath {
                    path_on_mount: place.path_on_mount.clone(),
                    usual_path: usual_path.clone(),
                    resolved: resolve(usual_path).unwrap_or_else(|| usual_path.clone()),
                    is_file: place.is_file,
                    volume: place.volume.clone(),
                    set_aside_at: choose_aside_path(usual_path),
                    is_complete: false,
                });
                self.store()?;
            }
        }
        // Set the files aside, also those of an earlier call that was interrupted.
        while let Some(incomplete) = self.taken.iter_mut().find(|one| !one.is_complete) {
            incomplete.set_aside()?;
            incomplete.is_complete = true;
            self.store()?;
        }
        self.cover()
    }

    /// Gives all paths back to the machine.
    pub fn release(&mut self, own_files: OwnFiles) -> io::Result<()> {
        self.release_where(|_| true, own_files)
    }

    /// Gives back the paths for which `is_released` is true, and stores the list after each one.
    fn release_where(
        &mut self,
        is_released: impl Fn(&ManagedPath) -> bool,
        own_files: OwnFiles,
    ) -> io::Result<()> {
        while let Some(index) = self.taken.iter().position(&is_released) {
            let released = self.taken.remove(index);
            released.uncover()?;
            if own_files == OwnFiles::PutBack {
                released.put_back()?;
            }
            self.store()?;
        }
        Ok(())
    }

    /// Mounts the covers that are missing, for example after a boot.
    pub fn cover(&self) -> io::Result<()> {
        let failed = |one: &ManagedPath, error| {
            io::Error::other(format!("cannot cover {}: {error}", one.resolved.display()))
        };
        let mut complete = self.taken.iter().filter(|one| one.is_complete);
        complete.try_for_each(|one| one.cover().map_err(|error| failed(one, error)))
    }

    /// Removes the covers until the next [`Self::cover`], which shows the mount points beneath them. The scripts of
    /// packages would fail on a cover, so this is done while dpkg runs. The covers of Docker volumes stay.
    pub fn lift_covers(&self) {
        for one in &self.taken {
            unmount_all(&one.resolved, is_cover);
        }
    }

    /// Shows the data from the application's directory `data` on top of the covers.
    pub fn bind(&self, data: &Path) -> io::Result<()> {
        for one in &self.taken {
            for MountPoint { point, is_read_only } in one.points() {
                bind_at(&join(data, &one.path_on_mount), &point, one.is_file)?;
                if is_read_only {
                    mount_remount(
                        &point,
                        MountFlags::BIND
                            | MountFlags::RDONLY
                            | MountFlags::NOSUID
                            | MountFlags::NODEV,
                        "",
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Undoes [`Self::bind`], so that the covers show again.
    pub fn unbind(&self) -> io::Result<()> {
        for MountPoint { point, .. } in self.taken.iter().flat_map(ManagedPath::points) {
            unmount_all(&point, is_bind);
        }
        self.cover()
    }
}

/// The test mounts, so it needs root.
#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a backup saves the files from before `app add`, and reports success.
    #[test]
    fn a_backup_fails_instead_of_saving_the_original_until_that_is_put_back() {
        let top = tempfile::tempdir().unwrap();
        let directory = top.path().join("data");
        let file = top.path().join("acme.json");
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("rows"), "old").unwrap();
        fs::write(&file, "old").unwrap();
        let place = |path: &PathBuf| Place {
            usual_path: Some(path.clone()),
            is_file: path.is_file(),
            ..Place::new(String::new(), path.file_name().unwrap().into())
        };
        let places = [place(&directory), place(&file)];
        let is_saved = |path: &PathBuf| {
            let tar = std::process::Command::new("tar").arg("--create").arg(path).output();
            tar.unwrap().status.success()
        };

        UsualPaths::load(top.path()).unwrap().take(&places).unwrap();
        let saved = [&directory, &file].map(is_saved);
        let is_written = fs::write(directory.join("new"), "").is_ok();
        let aside = fs::read_to_string(top.path().join("data.before-litefs-py/rows"));
        UsualPaths::load(top.path()).unwrap().release(OwnFiles::PutBack).unwrap();

        assert_eq!(saved, [false, false]);
        assert!(!is_written);
        assert_eq!(aside.unwrap(), "old");
        assert_eq!(fs::read_to_string(directory.join("rows")).unwrap(), "old");
        assert_eq!(fs::read_to_string(&file).unwrap(), "old");
    }
}
