//! Makes an application's replicated data appear where the application expects it.
//!
//! A *place* is a directory or a file that the application expects at a *usual path*, such as `/var/lib/gitea`, but
//! that is kept in its directory on the replicated mount. The *guard* is the process that supervises the application.
//! Its [`Payload`] describes what it runs (`kind`: a command, systemd units or a Compose project), and lists the
//! `places`.
//!
//! `litefs-py app add` can *take over* an application that the user has installed. It then owns its usual paths on each
//! machine, even while it runs elsewhere. For such an application:
//!
//! - `takeover_directory` is the local directory in which [`UsualPaths`] keeps the list of those paths.
//! - `mode.adopted()` is what `app add` has observed, such as the owners and modes of the directories above them.
//! - [`Payload::set_aside_own_files`] clears the usual paths of what this machine had there.
//!
//! For any application, the guard calls [`Payload::prepare`] before each start, and [`Payload::unbind`] after each run.
//! The first row that applies says who bind-mounts the places:
//!
//! | Application | Who mounts its places |
//! |---|---|
//! | Taken over | [`UsualPaths`] |
//! | A Compose project | Docker |
//! | A *clone*, a test copy of another application (`is_clone`) | The clone, in its own mount namespace |
//! | A command or a service | The guard, over whatever is at the usual paths |

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use super::{Payload, PayloadKind};
use crate::blocking;
use crate::error::GuardError;
use crate::places::Place;
use crate::systemd::{Units, create_tmpfiles};
use crate::usual_paths::{self, UsualPaths};

impl Payload {
    /// Moves this machine's own files away from the usual paths, and makes access to those paths fail while the application
    /// runs elsewhere. So nobody takes old files for the live data. No program may be using the files. It does nothing
    /// unless `app add` has taken the application over.
    pub async fn set_aside_own_files(&self) -> Result<(), GuardError> {
        let Some(takeover_directory) = self.takeover_directory.clone() else { return Ok(()) };
        // This leaves out only Docker's anonymous volumes.
        let mut places: Vec<_> =
            self.places.iter().filter(|place| place.has_path_or_volume_name()).cloned().collect();
        // First create what this machine lacks: the Docker volumes, and the parent directories of the usual paths.
        if let Some(project) = self.project() {
            for place in &mut places {
                project.create_volume(place).await?;
            }
        }
        if let Some(observed) = self.mode.adopted().cloned() {
            blocking::check("create the directories above the data", move || {
                observed.create_parents()
            })
            .await?;
        }
        let is_service = self.units().is_some();
        let take = move || {
            // The scripts of a service's packages need the usual paths. A hook makes those accessible while dpkg runs.
            if is_service {
                Units::install_dpkg_hook()?;
            }
            UsualPaths::load(&takeover_directory)?.take(&places)
        };
        blocking::run(take).await.map_err(GuardError::system("set this machine's own files aside"))
    }

    /// The usual paths, except those of Docker's volumes, whose parent directories are Docker's to manage.
    pub fn usual_paths_outside_docker(&self) -> impl Iterator<Item = &Path> {
        let places = self
            .places
            .iter()
            .filter(|place| place.has_path_or_volume_name() && place.volume.is_none());
        places.filter_map(|place| place.usual_path.as_deref())
    }

    /// Fails if the directories above the usual paths would open private data to all users of this machine.
    /// This call blocks.
    pub fn check_parents(&self) -> Result<(), GuardError> {
        let Some(observed) = self.mode.adopted() else { return Ok(()) };
        self.usual_paths_outside_docker().try_for_each(|path| observed.parents.check_private(path))
    }

    /// Creates `data`, the application's directory on the mount, if it is missing. This call blocks.
    pub fn create_directory(&self, data: &Path) -> io::Result<()> {
        // A place is often open to all users, and is protected only by the directories above its usual path, as Docker's
        // volumes are. On the mount, this directory has to give that protection.
        let mode = if self.places.is_empty() { 0o777 } else { 0o700 };
        data.parent().iter().try_for_each(fs::create_dir_all)?;
        DirBuilder::new().recursive(true).mode(mode).create(data)
    }

    /// Creates the places in `data`, the application's directory on the mount, gives them to the right owners, and
    /// bind-mounts them where the application expects them. This call blocks.
    pub fn prepare(&self, data: &Path) -> io::Result<()> {
        // Create the places. `layout.moved` has the volumes of a Compose project that are kept on the mount. Such a
        // volume may lie within a place, so each is created too.
        self.create_directory(data)?;
        let volumes =
            self.compose_layout.as_deref().into_iter().flat_map(|(_, layout)| &layout.moved);
        let volume_places = volumes.map(|volume| &volume.place);
        self.places.iter().chain(volume_places).try_for_each(|place| place.create(data))?;

        self.set_owners(data)?;

        // Mount the places at their usual paths.
        match &self.takeover_directory {
            Some(takeover_directory) => UsualPaths::load(takeover_directory)?.bind(data)?,
            None => {
                self.places_to_bind()
                    .iter()
                    .try_for_each(|place| usual_paths::bind_over_own_files(place, data))?;
            }
        }

        // Create what the application expects beside its data. If its writes are confined to some paths, those come
        // first.
        if let Some(writable) = self.confinement.writable() {
            writable.create_missing(self.user.as_ref())?;
        }
        match &self.kind {
            PayloadKind::Command(_) => {}
            PayloadKind::Units(_) if self.is_clone => {}
            // The rules of `tmpfiles.d` have reached only the local disk at boot, so they are applied again.
            PayloadKind::Units(_) => self
                .places
                .iter()
                .filter_map(|place| place.usual_path.as_deref())
                .for_each(create_tmpfiles),
            // The project's directory has a link to the guard's Compose override file. If that directory is a place
            // itself, the mount has just hidden the link.
            PayloadKind::Compose(project) => project.link_override(),
        }
        Ok(())
    }

    /// The places that the guard mounts itself, for an application that `app add` has not taken over.
    fn places_to_bind(&self) -> &[Place] {
        if self.project().is_some() || self.is_clone { &[] } else { &self.places }
    }

    /// Unmounts the places from their usual paths. No process of the application may be left. This call blocks.
    pub(super) fn unbind(&self) {
        match &self.takeover_directory {
            Some(takeover_directory) => {
                if let Err(error) =
                    UsualPaths::load(takeover_directory).and_then(|paths| paths.unbind())
                {
                    tracing::warn!("{error}");
                }
            }
            None => self.places_to_bind().iter().for_each(usual_paths::unbind_from_own_files),
        }
    }
}
