//! Carries out an [`Adoption`], the plan of `app add` (an *addition*) or `app update`: copies the application's
//! *places*, its data directories and files, onto the replicated mount, and stops it on the way.
//!
//! The *original* is the application as it ran before an addition. The command calls these in turn:
//!
//! 1. [`Adoption::undo_plan`] says how to go back if an addition fails.
//! 2. [`Adoption::begin_transfer`] copies the places while the application still runs. Their files are only read.
//! 3. [`Adoption::stop_original`] stops the original, and [`Adoption::complete_transfer`] copies the rest.
//! 4. The *guard*, the cluster's supervisor, starts the application, and [`Adoption::first_difference`] compares it with
//!    the original.

use super::places::FilesInContainer;
use super::{Adoption, InitialContent};
use crate::definition::transfer::TransferKind;
use crate::definition::undo_plan::RestartPlan;
use std::collections::BTreeSet;

use crate::definition::kept_container::{KeptContainer, with_scratch};
use crate::definition::mirror::{Progress, copy_all};
use crate::definition::original::Original;
use crate::definition::transfer::Transfer;
use crate::definition::{Definition, Installation, UndoPlan};
use litefs_py_base::accounts::Accounts;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::owners;
use litefs_py_guard::places::Place;
use litefs_py_guard::tree::remove_all;

impl Adoption {
    /// Whether there is something to go back to if the addition fails: the original was running, or there are files to
    /// copy.
    pub fn has_something_to_restore(&self) -> bool {
        self.original.as_ref().is_some_and(Original::was_running) || self.size_to_copy().files > 0
    }

    /// Whether any place has to be copied from this machine.
    pub fn has_copies(&self) -> bool {
        !self.places_to_copy().is_empty()
    }

    /// Returns how to undo the addition. Call it before the transfer begins. `release` is the addition's number in the
    /// application's history. `revision` counts the changes of the approved definition under this name before it.
    pub fn undo_plan(&self, release: u64, revision: u64) -> UndoPlan {
        let data = self.settings.data();
        UndoPlan {
            release,
            revision,
            restart: self.original.as_ref().map_or(RestartPlan::Nothing, Original::restart_plan),
            is_new_directory: !data.exists(),
            copies: self
                .places_to_copy()
                .iter()
                .map(|place| data.join(&place.path_on_mount))
                .collect(),
            data,
        }
    }

    /// Copies the data while the application still runs.
    pub fn begin_transfer(
        &self,
        definition: &mut Definition,
        progress: Progress<'_>,
    ) -> Result<Transfer, GuardError> {
        let data = self.settings.data();
        self.payload.create_directory(&data).map_err(failed("create", &data))?;
        let kind = if self.is_addition() && !self.places.is_empty() {
            TransferKind::Marked { node: &self.settings.node }
        } else {
            TransferKind::Unmarked
        };
        let transfer = Transfer::begin(&data, &self.places_to_copy(), kind, progress)?;
        // The names of the files' owners are recorded, so that other machines can map them to their own uids and gids.
        // That is not done for a Compose project, because the ids in a container's files are the container's own.
        if let Some(observed) = definition.observed.as_mut()
            && self.payload.project().is_none()
        {
            let (uids, gids): (BTreeSet<_>, BTreeSet<_>) = transfer.owners().unzip();
            observed.users.extend(Accounts::users().names_of(uids));
            observed.groups.extend(Accounts::groups().names_of(gids));
        }
        Ok(transfer)
    }

    /// Stops the units or the project that ran before the addition. The user stops a command.
    pub fn stop_original(&self) -> Result<(), GuardError> {
        let Some(original) = &self.original else { return Ok(()) };
        original
            .stop(&Installation::new(&self.settings.name))
            .map_err(GuardError::system("stop the application"))
    }

    /// The copies that [`Self::stop_original`] has made of the containers with files outside their volumes.
    pub(super) fn kept_containers(&self) -> &[KeptContainer] {
        self.original.as_ref().map_or(&[], Original::kept)
    }

    /// Copies the rest. The application has to be stopped.
    pub fn complete_transfer(
        &self,
        transfer: &mut Transfer,
        definition: &Definition,
        progress: Progress<'_>,
    ) -> Result<(), GuardError> {
        let data = self.settings.data();

        // The files on the mount may still have the uids and gids that their owners have on another machine, while the
        // new copies have this machine's. Renumber the former, so that the whole directory has one numbering.
        if let Some(observed) = &definition.observed
            && !observed.users.is_empty()
            && !self.places.is_empty()
        {
            // An update that copies nothing, on a machine where the application does not run, must leave the owners
            // alone: the application may be using the files on another machine.
            let is_running_here = !self.observation.pids.is_empty();
            if self.has_copies() || self.is_addition() || is_running_here {
                owners::adopt(&data, observed, &transfer.copies())
                    .map_err(failed("change the owners in", &data))?;
            }
        }

        // A place that had no files on this machine at the time of the plan may have got some since, even while the
        // application stopped.
        for (place, _) in
            self.places.iter().filter(|(_, content)| *content == InitialContent::Empty)
        {
            if let Some(source) = place.usual_path.as_ref().filter(|path| path.exists()) {
                copy_all(&place.label, source, &data.join(&place.path_on_mount), progress)?;
            }
        }
        for place in self.places_to_copy() {
            self.copy_from_container(place, progress)?;
        }
        transfer.complete(progress)
    }

    /// Copies a place out of the writable layer of a container. Does nothing if its files are not there.
    fn copy_from_container(&self, place: &Place, progress: Progress<'_>) -> Result<(), GuardError> {
        let Some(FilesInContainer { container, directory, .. }) = self.files_in_container(place)
        else {
            return Ok(());
        };
        if place.usual_path.is_some() {
            return Ok(());
        }
        let target = self.settings.data().join(&place.path_on_mount);
        let scratch = Installation::new(&self.settings.name).scratch_directory();
        let copy = || {
            // The files are read from a copy of the container. An addition has made that copy at the stop, and an update
            // makes it here. `docker cp` would fail on the guarded container itself, because one of its bind mounts is a
            // file that the guard provides only while the application may run here.
            let existing =
                self.kept_containers().iter().find(|copy| copy.original == container.name());
            let kept = match existing {
                Some(copy) => copy.clone(),
                None => KeptContainer::keep(container, Vec::new())?,
            };
            remove_all(&target)?;
            copy_all(&place.label, &kept.extract(&directory, &scratch)?, &target, progress)
                .map_err(std::io::Error::other)
        };
        with_scratch(&scratch, copy).map_err(failed("copy", &directory))
    }

    /// Describes the first difference between the guarded application that runs here and the original, if there is one.
    pub async fn first_difference(&self) -> Result<Option<String>, GuardError> {
        let Some(original) = &self.original else { return Ok(None) };
        let observation = &self.observation;
        original
            .first_difference(&observation.observed.hostnames, &observation.decided_container_paths)
            .await
    }
}
