//! Carries out an [`Adoption`], the plan of `app add` (an *addition*) or `app update`: copies the application's
//! *places*, its data directories and files, into its directory on the replicated mount.
//!
//! The *original* is the application as it ran before an addition: systemd units, a Compose project or a plain command.
//! An addition calls the methods in the order of this file, and an update only the two that transfer. A place is copied
//! in one of three ways:
//!
//! | Its files were, at the time of the plan | It is copied |
//! |---|---|
//! | at its `usual_path` on this machine, such as `/var/lib/gitea` | by a [`Transfer`], mostly before the application stops |
//! | nowhere yet | after the stop, if some have appeared at that path |
//! | in the writable layer of a container | after the stop, out of a snapshot of that container ([`KeptContainer`]) |
//!
//! The plan has the user's `settings`, the application to run (`payload`), what was found on this machine
//! (`inspection`), and each of the `places` with its [`InitialContent`]. Its `original` is `None` for an update.
//! The [`Definition`] is what all machines are going to run. Its `observed` has facts about the application on this
//! machine, such as the names of its users. An [`Installation`] names the application's local files on this machine.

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
    pub fn has_places_to_copy(&self) -> bool {
        !self.places_to_copy().is_empty()
    }

    /// Returns how to undo the addition. Call it before the transfer begins.
    ///
    /// The two numbers let the undoing find out how far the addition has got. `release` is the addition's number in the
    /// application's history. `revision` is a counter that the cluster increments when it approves the new definition.
    pub fn undo_plan(&self, release: u64, revision: u64) -> UndoPlan {
        let data = self.settings.app_directory();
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

    /// Copies most of the data while the application still runs. Its files are only read.
    pub fn begin_transfer(
        &self,
        definition: &mut Definition,
        progress: Progress<'_>,
    ) -> Result<Transfer, GuardError> {
        let data = self.settings.app_directory();
        self.payload.create_directory(&data).map_err(failed("create", &data))?;
        // Until an added application first starts, a marker file in its directory says that this node's copy is incomplete.
        let kind = if self.is_addition() && !self.places.is_empty() {
            TransferKind::WithMarker { node: &self.settings.node }
        } else {
            TransferKind::WithoutMarker
        };
        let transfer = Transfer::begin(&data, &self.places_to_copy(), kind, progress)?;
        // The names of the files' owners are recorded, so that other machines can map them to their own uids and gids.
        // That is not done for a Compose project, because the ids in a container's files are the container's own.
        if let Some(facts) = definition.observed.as_mut()
            && self.payload.project().is_none()
        {
            let (uids, gids): (BTreeSet<_>, BTreeSet<_>) = transfer.owners().unzip();
            facts.users.extend(Accounts::users().names_of(uids));
            facts.groups.extend(Accounts::groups().names_of(gids));
        }
        Ok(transfer)
    }

    /// Stops the original's units or containers. A plain command has been stopped by the user.
    pub fn stop_original(&self) -> Result<(), GuardError> {
        let Some(original) = &self.original else { return Ok(()) };
        original
            .stop(&Installation::new(&self.settings.name))
            .map_err(GuardError::system("stop the application"))
    }

    /// The snapshots that [`Self::stop_original`] has made of the containers with files outside their volumes.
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
        self.renumber_owners(transfer, definition)?;
        self.copy_new_files(progress)?;
        for place in self.places_to_copy() {
            // A place with a path on this machine is part of the transfer.
            if let Some(files) = self.files_in_container(place)
                && place.usual_path.is_none()
            {
                self.copy_from_container(place, &files, progress)?;
            }
        }
        transfer.complete(progress)
    }

    /// Makes the owners of old and new files agree. A user can have another uid on each machine. The newly copied files
    /// have this machine's uids and gids, while those that were on the mount already may have another machine's. So the
    /// old files get this machine's ids too.
    fn renumber_owners(
        &self,
        transfer: &Transfer,
        definition: &Definition,
    ) -> Result<(), GuardError> {
        let Some(facts) = &definition.observed else { return Ok(()) };
        let has_owned_files = !facts.users.is_empty() && !self.places.is_empty();
        // If none of these holds, the application may be using the files on another machine, so their owners must stay.
        let will_use_them_here =
            self.has_places_to_copy() || self.is_addition() || !self.inspection.pids.is_empty();
        if !has_owned_files || !will_use_them_here {
            return Ok(());
        }
        let data = self.settings.app_directory();
        let skipped = transfer.copies();
        owners::renumber_owners(&data, facts, &skipped)
            .map_err(failed("change the owners in", &data))
    }

    /// Copies the places that had no files at the time of the plan, and have got some since, perhaps during the stop.
    fn copy_new_files(&self, progress: Progress<'_>) -> Result<(), GuardError> {
        let data = self.settings.app_directory();
        for (place, content) in &self.places {
            if *content == InitialContent::Empty
                && let Some(source) = &place.usual_path
                && source.exists()
            {
                copy_all(&place.label, source, &data.join(&place.path_on_mount), progress)?;
            }
        }
        Ok(())
    }

    /// Copies a place out of the writable layer of a container.
    fn copy_from_container(
        &self,
        place: &Place,
        FilesInContainer { container, directory, .. }: &FilesInContainer<'_>,
        progress: Progress<'_>,
    ) -> Result<(), GuardError> {
        let target = self.settings.app_directory().join(&place.path_on_mount);
        let scratch = Installation::new(&self.settings.name).scratch_directory();
        let extract_and_copy = || {
            // An addition has made the snapshot at the stop, and an update makes it here. `docker cp` would fail on the
            // container itself: the container has a bind mount of a file that exists only while the cluster lets the
            // application run on this machine.
            let existing =
                self.kept_containers().iter().find(|kept| kept.original == container.name());
            let snapshot = match existing {
                Some(snapshot) => snapshot.clone(),
                None => KeptContainer::keep(container, Vec::new())?,
            };
            remove_all(&target)?;
            copy_all(&place.label, &snapshot.extract(directory, &scratch)?, &target, progress)
                .map_err(std::io::Error::other)
        };
        with_scratch(&scratch, extract_and_copy).map_err(failed("copy", directory))
    }

    /// Once the cluster has started the application here, describes its first difference from the original, if any.
    pub async fn first_difference(&self) -> Result<Option<String>, GuardError> {
        let Some(original) = &self.original else { return Ok(None) };
        let hostnames = &self.inspection.stored_facts.hostnames;
        // The user has said what becomes of the files at these paths in the containers.
        let exempt_paths = &self.inspection.decided_container_paths;
        original.first_difference(hostnames, exempt_paths).await
    }
}
