//! Decides which data `app add` or `app update` has to copy onto the replicated mount, and checks that this is safe.
//!
//! A *place* is a directory or file of the application that is kept on the mount, such as `/var/lib/gitea`. Its files
//! so far are at its `usual_path` on this machine, or else in the writable layer of a container.
//! [`Adoption::plan_places`] finds the [`InitialContent`] of each place. The other checks refuse a copy that does not
//! fit on the mount, and an update that would leave data behind.
//!
//! An [`Adoption`] is the command's plan. This file reads three of its fields:
//!
//! - `settings` are the user's options. `--replicate PATH` makes a path a place, and `--local PATH` leaves it off the
//!   mount. `settings.app_directory()`, called `data` here, is the application's directory on the mount.
//! - `payload` is the application (a command, systemd units or a Compose project), with the places that it is to have.
//! - `inspection` has its processes and containers on this machine, and collects the warnings for the user in `notes`.
//!
//! It fills in the others: `places`, which pairs each place with its initial content, `dropped`, the former places that
//! an update gives up, and the sizes `database_bytes` and `container_layer_bytes`.

use super::{Adoption, InitialContent};
use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use crate::definition::ProjectBundle;
use crate::definition::database_copy::is_large_database;
use crate::definition::transfer::check_no_other_writer;
use litefs_py_base::report::size;
use litefs_py_guard::compose::{Container, is_mount_of_place};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::incomplete_copy::{begun_on, check_complete};
use litefs_py_guard::observation::{FileId, unjournaled_databases};
use litefs_py_guard::places::{Place, refuse_undecided};
use litefs_py_guard::tree::{TreeSize, join, walk};

/// From this size on, a directory may be a media library that the user would rather keep on a network share.
const LIBRARY_BYTES: u64 = 10 << 30;

/// The files of a place that are in the writable layer of a container.
pub(super) struct FilesInContainer<'a> {
    pub container: &'a Container,
    /// Their path inside the container.
    pub directory: PathBuf,
    size: TreeSize,
}

/// Fails if the mount cannot store the file at `path`, which is below `source`. `unjournaled` are the SQLite databases
/// that the application writes without a journal on the disk.
fn check_storable(
    path: &Path,
    metadata: &Metadata,
    source: &Path,
    unjournaled: &BTreeSet<FileId>,
) -> Result<(), GuardError> {
    if metadata.file_type().is_char_device() || metadata.file_type().is_block_device() {
        return Err(GuardError::Input(format!(
            "the mount cannot store the device {}; remove it",
            path.display()
        )));
    }
    if unjournaled.contains(&FileId::from_metadata(metadata)) {
        return Err(GuardError::Input(format!(
            "{} is written with journal_mode OFF or MEMORY, which the mount refuses; set another mode, or give --local {} if the application can rebuild all that is there",
            path.display(),
            source.display()
        )));
    }
    Ok(())
}

/// Returns warnings for the user about the files of a place.
fn warnings_about(place: &Place, entries: &[(PathBuf, Metadata)]) -> Vec<String> {
    let label = &place.label;
    let names = || entries.iter().filter_map(|(relative, _)| relative.file_name()?.to_str());
    let mut notes = Vec::new();
    // These are the files of PostgreSQL and of MySQL or MariaDB.
    if names().any(|name| ["PG_VERSION", "ibdata1"].contains(&name)) {
        notes.push(format!(
            "{label} belongs to a database server, whose commits become several times slower and write far more to the disks"
        ));
    }
    if TreeSize::from_entries(entries).bytes > LIBRARY_BYTES {
        notes.push(format!("every machine will store all of {label}; if it is on a share, or can be left behind, give --local"));
    }
    // Some programs name their files `something@hostname`, and would not find them after a failover.
    let hostname = rustix::system::uname().nodename().to_string_lossy().into_owned();
    if let Some(name) = names().find(|name| name.ends_with(&format!("@{hostname}"))) {
        notes.push(format!(
            "{name} in {label} is named after this machine; give the application a fixed name"
        ));
    }
    notes
}

impl Adoption {
    /// Finds the initial content of the payload's places, and which of the `previous_places` are dropped. Those are
    /// relative to `data`. It also adds up the sizes from which the downtime is estimated, and collects warnings. Fails
    /// if a place cannot be copied safely.
    pub(super) async fn plan_places(
        &mut self,
        previous_places: &[PathBuf],
    ) -> Result<(), GuardError> {
        let data = self.settings.app_directory();
        // An interrupted addition leaves a marker with its node's name. Only that node may overwrite the partial copy.
        // On any other node, `check_complete` fails because of the marker.
        let interrupted_on = if self.is_addition() { begun_on(&data) } else { None };
        if interrupted_on.as_ref().is_some_and(|node| *node != self.settings.node) {
            check_complete(&data)?;
        }

        // Each place is on the mount already, is copied from its usual path, is copied from a container, or is empty.
        let mut files_to_copy = HashSet::new();
        for place in &self.payload.places {
            let is_on_mount =
                previous_places.iter().any(|previous| place.path_on_mount.starts_with(previous));
            let path = data.join(&place.path_on_mount);
            if !is_on_mount && interrupted_on.is_none() && path.exists() {
                return Err(GuardError::Input(format!(
                    "{} exists, and may be newer than {}; rename it if you want this machine's files",
                    path.display(),
                    place.label
                )));
            }
            let content = if is_on_mount {
                InitialContent::OnTheMount
            } else if let Some(source) = place.usual_path.as_ref().filter(|path| path.exists()) {
                let entries = walk(source).map_err(failed("read", source))?;
                let file_ids: HashSet<_> =
                    entries.iter().map(|(_, metadata)| FileId::from_metadata(metadata)).collect();
                let unjournaled =
                    unjournaled_databases(&self.inspection.pids, |file| file_ids.contains(&file));
                for (relative, metadata) in &entries {
                    let path = join(source, relative);
                    check_storable(&path, metadata, source, &unjournaled)?;
                    if is_large_database(&path, metadata) {
                        self.database_bytes += metadata.len();
                    }
                }
                files_to_copy.extend(file_ids);
                self.inspection.notes.extend(warnings_about(place, &entries));
                InitialContent::Copy(TreeSize::from_entries(&entries))
            } else if let Some(FilesInContainer { size, .. }) = self.files_in_container(place) {
                self.container_layer_bytes += size.bytes;
                InitialContent::Copy(size)
            } else {
                InitialContent::Empty
            };
            self.places.push((place.clone(), content));
        }

        let is_still_replicated = |previous: &PathBuf| {
            self.payload.places.iter().any(|place| previous.starts_with(&place.path_on_mount))
        };
        self.dropped = previous_places
            .iter()
            .filter(|previous| !is_still_replicated(previous))
            .map(|previous| data.join(previous))
            .collect();

        // Nothing but the application itself may write to what is copied, because only the application is stopped.
        self.check_other_containers().await?;
        check_no_other_writer(&files_to_copy, &self.inspection.pids)
    }

    /// For a project, fails if a container that does not belong to it can write to a place that has to be copied.
    async fn check_other_containers(&self) -> Result<(), GuardError> {
        let Some(project) = self.payload.project() else { return Ok(()) };
        for neighbour in project.neighbours().await? {
            let is_writable = |place: &&Place| {
                neighbour
                    .mounts
                    .iter()
                    .any(|mount| mount.is_writable && is_mount_of_place(mount, place))
            };
            if let Some(Place { label, .. }) = self.places_to_copy().into_iter().find(is_writable) {
                let name = neighbour.name();
                return Err(GuardError::Input(format!(
                    "the container {name} can write to {label}; stop it first"
                )));
            }
        }
        Ok(())
    }

    /// Finds the files of a place that so far exists only in the writable layer of a container. Returns `None` unless
    /// the user has named that path inside the container with `--replicate`.
    pub(super) fn files_in_container(&self, place: &Place) -> Option<FilesInContainer<'_>> {
        let (_, layout) = self.payload.compose_layout.as_deref()?;
        // `moved` lists the volumes that go to the mount.
        let volume =
            layout.moved.iter().find(|volume| volume.place.path_on_mount == place.path_on_mount)?;
        let in_container = volume.container_path()?;
        let (container, size) = self.inspection.layers.container_with(&in_container)?;
        if !self.settings.path_choices.in_containers.contains(&in_container) {
            return None;
        }
        Some(FilesInContainer { container, directory: in_container.path, size })
    }

    /// Fails if an update would lose data that the application has written outside its places.
    ///
    /// `active` is the node on whose machine the application runs. `left_behind` are the unreplicated paths at which
    /// the application's supervisor there has found files. The update replaces the containers, and may start them on
    /// another machine. So the user has to decide about each path, with `--replicate` or `--local`.
    pub fn check_decided(&self, active: &str, left_behind: &[String]) -> Result<(), GuardError> {
        let choices = &self.settings.path_choices;
        let in_containers = choices.in_containers.iter().map(|chosen| chosen.path.as_path());
        let replicated: Vec<_> =
            self.payload.usual_paths_outside_docker().chain(in_containers).collect();
        let paths_given_to_local = &self.payload.local_paths;
        let is_local =
            |path: &PathBuf| paths_given_to_local.iter().any(|local| path.starts_with(local));
        // `--replicate` saves the files only if this command runs on the machine that has them.
        let is_active_here = active == self.settings.node;
        let will_be_copied =
            |path: &PathBuf| is_active_here && replicated.iter().any(|top| path.starts_with(top));
        let paths = left_behind.iter().map(PathBuf::from);
        let lost: BTreeSet<_> =
            paths.filter(|path| !is_local(path) && !will_be_copied(path)).collect();
        match lost.first() {
            Some(path) if !is_active_here => Err(GuardError::Input(format!(
                "{} keeps data in {} on {active}; run the update there with --replicate, or give --local",
                self.settings.name,
                path.display()
            ))),
            // This fails unless `lost` is empty.
            _ => refuse_undecided(&self.settings.name, lost),
        }
    }

    pub(super) fn places_to_copy(&self) -> Vec<&Place> {
        self.places
            .iter()
            .filter(|(_, content)| matches!(content, InitialContent::Copy(_)))
            .map(|(place, _)| place)
            .collect()
    }

    /// The number and the size of all files that go to the mount, including a Compose project's Docker images.
    pub fn size_to_copy(&self) -> TreeSize {
        let images =
            self.bundle.iter().flat_map(ProjectBundle::images).filter_map(|(_, bytes)| bytes);
        let mut all = TreeSize { files: 0, bytes: images.sum() };
        for (_, content) in &self.places {
            if let InitialContent::Copy(size) = content {
                all.files += size.files;
                all.bytes += size.bytes;
            }
        }
        all
    }

    /// Fails if the mount has too little free space for the copy.
    pub(super) fn check_room(&self) -> Result<(), GuardError> {
        let mount = &self.settings.mount;
        let room = rustix::fs::statvfs(mount).map_err(|it| failed("measure", mount)(it.into()))?;
        let free = room.f_bavail.saturating_mul(room.f_frsize);
        let needed = self.size_to_copy().bytes;
        // The partial copy of an interrupted addition takes up space that is freed when it is replaced, so skip the
        // check.
        if needed <= free || begun_on(&self.settings.app_directory()).is_some() {
            return Ok(());
        }
        Err(GuardError::Input(format!(
            "the application has {}, but the mount has room for {}; leave something out with --local",
            size(needed),
            size(free)
        )))
    }
}
