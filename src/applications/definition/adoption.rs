//! Plans how the cluster takes over an application that runs on this machine (`app add`), or how it changes one that it
//! runs already (`app update`), and then copies the data for that.
//!
//! Say Gitea runs here as a systemd service, with its data in `/var/lib/gitea`. That directory is to be kept on the
//! replicated mount, as `/litefs/gitea/host/var/lib/gitea`. Such a directory or file is a *place*, and what this machine
//! has at the usual path is the place's *original*. The result is a *definition*, the stored description from which the
//! *guard*, the supervisor on each machine, runs the application. The command calls these in turn:
//!
//! 1. [`Adoption::plan`] inspects the application, finds its places, and checks all that it can. It changes nothing.
//! 2. [`Adoption::fill_in`] and [`Adoption::store_project`] put the results into the definition.
//! 3. [`Adoption::begin_transfer`] copies the places while the application still runs. The originals are only read.
//! 4. [`Adoption::stop_original`] stops the application, and [`Adoption::complete_transfer`] copies the rest.
//! 5. Once the guard has started it again, [`Adoption::first_change`] compares it with how it ran before.
//!
//! The other public methods describe the plan to the user. An application is a command, some systemd units, or a Docker
//! Compose project, which is called a *project* here.

use std::collections::{BTreeSet, HashSet};
use std::fs::Metadata;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::database_copy::is_large_database;
use super::host_resources::HostResources;
use super::kept_container::{KeptContainer, with_scratch};
use super::mirror::{Progress, copy_all};
use super::observation::Observation;
use super::original::Original;
use super::transfer::{Transfer, check_unwritten};
use super::{Capture, Code, Definition, Installation, Store, UndoPlan};
use litefs_py_base::accounts::Accounts;
use litefs_py_base::report::size;
use litefs_py_guard::compose::{Container, is_mount_of_place};
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::health::first_in_use;
use litefs_py_guard::holding;
use litefs_py_guard::incomplete_copy::{begun_on, check_complete};
use litefs_py_guard::mode::Mode;
use litefs_py_guard::needs::{self, Need};
use litefs_py_guard::observation::{FileId, unjournaled_databases};
use litefs_py_guard::owners;
use litefs_py_guard::parents::Parents;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::{Place, refuse_undecided};
use litefs_py_guard::settings::{Settings, Workload};
use litefs_py_guard::sharing;
use litefs_py_guard::tree::{TreeSize, join, remove_all, walk};
use litefs_py_guard::usual_paths::UsualPaths;

/// From this size on, a directory may be a media library that the user would rather keep on a network share.
const LIBRARY_BYTES: u64 = 10 << 30;

/// Upper limits for the start and stop timeouts that are taken from a systemd unit. A unit may allow any time. But a
/// machine on which the start hangs has to give up, and systemd kills the guard itself if its stop takes 10 minutes.
const ACTIVATION_TIME_MAX: Duration = Duration::from_mins(15);
const DEACTIVATION_TIME_MAX: Duration = Duration::from_mins(5);

/// Figures of a small machine, for [`Adoption::expected_downtime`]: the time to install a definition, and the rates of
/// the work that is done while the application is stopped. *Converting* turns a copied SQLite file into a replicated
/// database of the mount.
const INSTALLATION_TIME: Duration = Duration::from_secs(5);
const CHECKED_FILES_PER_SECOND: u64 = 20_000;
const COMPARED_BYTES_PER_SECOND: u64 = 500 << 20;
const CONVERTED_BYTES_PER_SECOND: u64 = 25 << 20;

/// What a place contains when the new definition first runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialContent {
    /// The previous definition has replicated the place already.
    OnTheMount,
    /// This machine has no files for the place.
    Empty,
    /// The place gets a copy of the original, which has this many files and bytes.
    Copy(TreeSize),
}

/// The options of the command that are not stored in the definition.
#[derive(Debug, Clone, Copy, Default)]
pub struct AdoptionOptions {
    /// The images go through the mount, even if the other machines could pull them.
    pub copies_images: bool,
    /// The update takes its images from the containers that the user has started, as an addition does, and not from the
    /// names in the Compose file.
    pub is_as_started: bool,
    /// The user has given `--force`. The update may then bring older images, and the application may have other ports.
    pub is_forced: bool,
}

/// The plan for running an application under a new definition: what is replicated, what has to be copied, and what each
/// machine needs.
pub struct Adoption {
    settings: Settings,
    /// The command, units or project that the settings resolve to on this machine, with its places. For a project,
    /// `payload.plan` has the Compose configuration (the *model*) and a *layout*, which says of each volume whether it
    /// is `moved` to the mount or stays `local` to each machine.
    payload: Payload,
    /// What the inspection has found: processes, containers, ports, users. Its part `observed` goes into the definition.
    observation: Observation,
    /// How the application ran before an addition. An update has no such original, and uses [`Original::Command`], for
    /// which stopping and comparing do nothing.
    original: Original,
    /// Whether this is an addition, and not an update.
    is_new: bool,
    /// The total size of the large SQLite databases that are copied.
    database_bytes: u64,
    /// The size of the files in containers' writable layers, which can be copied only after the stop.
    container_layer_bytes: u64,
    pub places: Vec<(Place, InitialContent)>,
    /// The absolute paths on the mount of the previous definition's places that the new one lacks.
    pub dropped: Vec<PathBuf>,
    /// The files and images that go into the definition, if the application is a Compose project.
    pub capture: Option<Capture>,
}

/// The files of a place that are in the writable layer of a container.
struct FilesInContainer<'a> {
    container: &'a Container,
    /// Their path inside the container.
    directory: PathBuf,
    size: TreeSize,
}

/// Fails if the mount cannot store the file at `path`, which is below `original`. `unjournaled` are the SQLite databases
/// that the application writes without a journal on the disk.
fn check_storable(
    path: &Path,
    metadata: &Metadata,
    original: &Path,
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
            original.display()
        )));
    }
    Ok(())
}

/// Returns warnings for the user about the files of a place.
fn notes_on(place: &Place, entries: &[(PathBuf, Metadata)]) -> Vec<String> {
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
    /// Observes the application, and checks that the cluster can run it with these settings.
    ///
    /// `previous` is the definition that an update replaces, and `None` for an addition. Its places are on the mount
    /// already, and any other place must not exist there yet.
    pub async fn plan(
        mut settings: Settings,
        previous: Option<&Definition>,
        adoption_options: AdoptionOptions,
    ) -> Result<Self, GuardError> {
        // Only the definition of a clone has an `origin`.
        if let Some(origin) = previous.and_then(|previous| previous.origin.as_ref()) {
            return Err(GuardError::Usage(format!(
                "a clone cannot be updated; remove it, and clone {} again, with --image or another command",
                origin.name
            )));
        }
        let is_new = previous.is_none();

        // An update inherits which places are single files, and the user of a command.
        let previously_observed = previous.and_then(|previous| previous.observed.as_ref());
        settings
            .choices
            .files
            .extend(previously_observed.iter().flat_map(|observed| observed.files.clone()));
        if matches!(settings.workload, Workload::Command(_)) && settings.user.is_none() {
            settings.user = previous.and_then(|previous| previous.options.user.clone());
        }

        // Inspect the application. The first half adds paths to replicate to the settings, from which the places are
        // resolved. The second half needs those places.
        let mut observation =
            Observation::begin(&mut settings, previously_observed, is_new).await?;
        if adoption_options.is_forced {
            // Forget the recorded owners and modes of the directories above the places, so that they are read anew.
            observation.observed.parents = Parents::default();
        }
        settings.mode = Mode::Adopted(Box::new(observation.observed.clone()));
        let payload = Payload::resolve(&settings).await?;
        observation.complete(&settings, &payload).await?;
        let original = if is_new {
            Original::record(&payload, &observation.started).await?
        } else {
            Original::Command
        };
        let mut adoption = Self {
            settings,
            payload,
            observation,
            original,
            is_new,
            database_bytes: 0,
            container_layer_bytes: 0,
            places: Vec::new(),
            dropped: Vec::new(),
            capture: None,
        };

        // Decide what has to be copied, and check that the cluster can run the result.
        adoption.plan_places(previous.map_or(&[], |previous| &previous.places)).await?;
        if adoption.settings.every_machine {
            // A database server such as PostgreSQL cannot run on several machines with the same files.
            sharing::check_servers(&adoption.settings, &adoption.payload)?;
        }
        adoption.plan_workload(previous, adoption_options).await?;
        let mut checkable_needs = adoption.needs();
        checkable_needs.retain(|need| adoption.can_check_now(need));
        needs::check(checkable_needs, adoption.payload.docker()).await?;
        adoption.check_room()?;
        Ok(adoption)
    }

    /// Whether planning can verify that this machine meets a need, which is something that each machine has to have.
    fn can_check_now(&self, need: &Need) -> bool {
        let will_be_created = |network: &String| {
            self.observation.observed.needs.iter().any(
                |need| matches!(need, Need::Network { name, creation: Some(_) } if name == network),
            )
        };
        match need {
            // A missing Docker network is created only once the user has agreed to the plan.
            Need::Network { name, .. } => !will_be_created(name),
            // A running application occupies its own ports.
            Need::FreePort(_) => self.is_new && self.observation.pids.is_empty(),
            _ => true,
        }
    }

    /// Fills `places` and `dropped`, and fails if a place cannot be copied safely. `previous_places` are those of the
    /// previous definition, relative to the application's directory.
    async fn plan_places(&mut self, previous_places: &[PathBuf]) -> Result<(), GuardError> {
        let data = self.settings.data();
        // An interrupted addition leaves a marker with its node's name. Only that node may overwrite the partial copy.
        // On any other node, `check_complete` fails because of the marker.
        let interrupted_on = if self.is_new { begun_on(&data) } else { None };
        if interrupted_on.as_ref().is_some_and(|node| *node != self.settings.node) {
            check_complete(&data)?;
        }

        // Find out where each place gets its first content from.
        let mut files_to_copy = HashSet::new();
        for place in &self.payload.places {
            let is_on_mount =
                previous_places.iter().any(|previous| place.directory.starts_with(previous));
            let path = data.join(&place.directory);
            if !is_on_mount && interrupted_on.is_none() && path.exists() {
                return Err(GuardError::Input(format!(
                    "{} exists, and may be newer than {}; rename it if you want this machine's files",
                    path.display(),
                    place.label
                )));
            }
            let content = if is_on_mount {
                InitialContent::OnTheMount
            } else if let Some(original) = place.original.as_ref().filter(|path| path.exists()) {
                let entries = walk(original).map_err(failed("read", original))?;
                let file_ids: HashSet<_> =
                    entries.iter().map(|(_, metadata)| FileId::from_metadata(metadata)).collect();
                let unjournaled =
                    unjournaled_databases(&self.observation.pids, |file| file_ids.contains(&file));
                for (relative, metadata) in &entries {
                    let path = join(original, relative);
                    check_storable(&path, metadata, original, &unjournaled)?;
                    if is_large_database(&path, metadata) {
                        self.database_bytes += metadata.len();
                    }
                }
                files_to_copy.extend(file_ids);
                self.observation.notes.extend(notes_on(place, &entries));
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
            self.payload.places.iter().any(|place| previous.starts_with(&place.directory))
        };
        self.dropped = previous_places
            .iter()
            .filter(|previous| !is_still_replicated(previous))
            .map(|previous| data.join(previous))
            .collect();

        // Nothing but the application itself may write to what is copied, because only the application is stopped.
        self.check_other_containers().await?;
        check_unwritten(&files_to_copy, &self.observation.pids)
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
    fn files_in_container(&self, place: &Place) -> Option<FilesInContainer<'_>> {
        let (_, layout) = self.payload.plan.as_deref()?;
        let volume =
            layout.moved.iter().find(|volume| volume.place.directory == place.directory)?;
        let in_container = volume.container_path()?;
        let (container, size) = self.observation.containers.container_with(&in_container)?;
        if !self.settings.choices.in_containers.contains(&in_container) {
            return None;
        }
        Some(FilesInContainer { container, directory: in_container.path, size })
    }

    /// Fails if an update would lose data that the application has written outside its places.
    ///
    /// `active` is the node on whose machine the application runs, and `left_behind` are the unreplicated paths at which
    /// its guard has found files. The update replaces the containers, and may start them on another machine. So the user
    /// has to decide about each path, with `--replicate` or `--local`.
    pub fn check_decided(&self, active: &str, left_behind: &[String]) -> Result<(), GuardError> {
        let choices = &self.settings.choices;
        let in_containers = choices.in_containers.iter().map(|chosen| chosen.path.as_path());
        let replicated: Vec<_> =
            self.payload.usual_paths_outside_docker().chain(in_containers).collect();
        // `accepted` are the paths that the user has given to `--local`.
        let is_local =
            |path: &PathBuf| self.payload.accepted.iter().any(|local| path.starts_with(local));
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

    /// Makes the checks that depend on the kind of application. For a Compose project, it also chooses the files and
    /// images.
    async fn plan_workload(
        &mut self,
        previous: Option<&Definition>,
        adoption_options: AdoptionOptions,
    ) -> Result<(), GuardError> {
        if adoption_options.is_forced {
            // The new release need not listen on the ports that were recorded, and those need not be free.
            self.observation.observed.ports.clear();
            self.observation.observed.needs.retain(|need| !need.is_used_by_instance());
        }
        if let Some((project, plan)) = self.payload.planned_project() {
            // A project. `plan` is its model and its layout.
            let uses_started_containers = self.is_new || adoption_options.is_as_started;
            if uses_started_containers {
                // The running containers have to be what the Compose files describe.
                let (model, layout) = plan;
                self.observation.started.check(&project.docker, model, layout).await?;
            }
            let started = uses_started_containers.then_some(&self.observation.started);
            let previous_project = previous.and_then(|previous| previous.project.as_ref());
            let mut capture = Capture::plan(
                &project.docker,
                plan,
                &self.settings.choices,
                started,
                previous_project,
                adoption_options.copies_images,
            )
            .await?;
            if let Workload::Compose { invocation, .. } = &self.settings.workload {
                capture.keep_invocation(invocation);
            }
            capture.check_readable(&self.settings.name).await?;
            if !self.is_new && !adoption_options.is_forced {
                capture.check_no_older_image(&self.settings.data())?;
            }
            if !uses_started_containers {
                capture.forget_unpublished(&mut self.observation.observed.ports, previous_project);
            }
            // The "frozen" files are those that the containers only read, and that are stored in the definition.
            self.observation.observed.frozen.clone_from(capture.frozen());
            self.capture = Some(capture);
        } else if let Workload::Units { units, is_derived } = &self.settings.workload {
            // Systemd units. If their places were to be derived from them, and none was found, that is suspicious.
            if *is_derived && self.places.is_empty() && self.is_new {
                if self.observation.pids.is_empty() {
                    let why = "it is not running, and does not say where it keeps its data; start it, or name that with --replicate";
                    return Err(units.main.failure(why.to_owned()));
                }
                self.observation.notes.push(
                    "it has no data that can be seen; if it has some, name that with --replicate"
                        .into(),
                );
            }
        } else if let Some(address) = first_in_use(&self.settings.to).await
            && self.is_new
        {
            // A command. `to` are the addresses on which it will listen. The user has to stop a running copy of it
            // first.
            return Err(GuardError::TargetInUse(address));
        }
        Ok(())
    }

    fn places_to_copy(&self) -> Vec<&Place> {
        self.places
            .iter()
            .filter(|(_, content)| matches!(content, InitialContent::Copy(_)))
            .map(|(place, _)| place)
            .collect()
    }

    /// The number and the size of all files that go to the mount, including the images.
    pub fn size_to_copy(&self) -> TreeSize {
        let images = self.capture.iter().flat_map(Capture::images).filter_map(|(_, bytes)| bytes);
        let mut all = TreeSize { files: 0, bytes: images.sum() };
        for (_, content) in &self.places {
            if let InitialContent::Copy(size) = content {
                all.files += size.files;
                all.bytes += size.bytes;
            }
        }
        all
    }

    /// Estimates how long the application will be down, apart from its own stop and start. An addition converts the
    /// databases to replicated ones beforehand, and only has to compare them. An update converts them during the
    /// downtime.
    pub fn expected_downtime(&self) -> Duration {
        let speed =
            if self.is_new { COMPARED_BYTES_PER_SECOND } else { CONVERTED_BYTES_PER_SECOND };
        let seconds = self.size_to_copy().files / CHECKED_FILES_PER_SECOND
            + self.database_bytes / speed
            + self.container_layer_bytes / CONVERTED_BYTES_PER_SECOND;
        INSTALLATION_TIME + Duration::from_secs(seconds)
    }

    /// Fails if the mount has too little free space for the copy.
    fn check_room(&self) -> Result<(), GuardError> {
        let mount = &self.settings.mount;
        let room = rustix::fs::statvfs(mount).map_err(|it| failed("measure", mount)(it.into()))?;
        let free = room.f_bavail.saturating_mul(room.f_frsize);
        let needed = self.size_to_copy().bytes;
        // The partial copy of an interrupted addition takes up space that is freed when it is replaced, so skip the
        // check.
        if needed <= free || begun_on(&self.settings.data()).is_some() {
            return Ok(());
        }
        Err(GuardError::Input(format!(
            "the application has {}, but the mount has room for {}; leave something out with --local",
            size(needed),
            size(free)
        )))
    }

    /// The paths that are not replicated, so that each machine has its own.
    fn local_paths(&self) -> BTreeSet<PathBuf> {
        if let Some((_, layout)) = self.payload.plan.as_deref()
            && let Some(capture) = &self.capture
        {
            // A project's unreplicated volumes, apart from those whose files are stored in the definition.
            return layout.local.iter().filter(|path| !capture.includes(path)).cloned().collect();
        }
        // What the user has given to `--local`, and what the inspection has added, such as caches.
        self.settings.choices.local.iter().chain(&self.observation.local).cloned().collect()
    }

    /// Lists [`Self::local_paths`] for the user, together with what stays in the containers' writable layers.
    pub fn local_names(&self) -> impl Iterator<Item = String> {
        let paths = self.local_paths().into_iter().map(|path| path.display().to_string());
        paths.chain(self.observation.local_in_containers.iter().cloned())
    }

    /// The unreplicated directories in which the application has no file yet. The guard reports files that appear there.
    pub fn watched(&self) -> impl Iterator<Item = &Path> {
        self.observation.observed.watched.iter().map(PathBuf::as_path)
    }

    /// What each machine has to have, such as users, free ports, devices and Docker networks.
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = self.payload.needs_of_files(&self.settings);
        needs::merge(&mut needs, &self.observation.observed.needs);
        needs
    }

    /// Each service of a project, or the main unit, with a list of the ports on which it has to listen.
    pub fn ports(&self) -> impl Iterator<Item = (&str, String)> {
        let listening =
            self.observation.observed.ports.iter().filter(|(_, ports)| !ports.is_empty());
        listening.map(|(service, ports)| {
            // The ports of units are all recorded under the empty name.
            let name = match self.payload.units() {
                Some(units) if service.is_empty() => units.main.0.as_str(),
                _ => service.as_str(),
            };
            (name, litefs_py_guard::observation::list(ports))
        })
    }

    /// Lists for the user where the original files and containers are kept once the guard has started here.
    pub fn describe_kept_originals(&self) -> Vec<String> {
        // The guard renames an original or mounts over it, and records that in its local directory.
        let usual_paths = UsualPaths::load(Installation::new(&self.settings.name).directory()).ok();
        let describe = |(place, content): &(Place, InitialContent)| {
            let InitialContent::Copy(size) = content else { return None };
            let original = place.original.as_ref()?;
            let location = match usual_paths.as_ref().and_then(|paths| paths.aside(place)) {
                Some(renamed) => renamed.display().to_string(),
                None if size.bytes == 0 => return None,
                None if place.has_usual_path() => {
                    format!("beneath the mounts at {}", original.display())
                }
                // An anonymous Docker volume stays where it is.
                None => original.display().to_string(),
            };
            Some(format!("{}: {location}", place.label))
        };
        let kept = self.original.kept().iter();
        let containers = kept.map(|copy| format!("the container {}: {}", copy.original, copy.name));
        self.places.iter().filter_map(describe).chain(containers).collect()
    }

    /// The remarks for the user that planning has collected.
    pub fn notes(&self) -> impl Iterator<Item = &String> {
        let of_project =
            self.payload.plan.as_deref().into_iter().flat_map(|(_, layout)| &layout.notes);
        of_project
            .chain(self.capture.iter().flat_map(Capture::notes))
            .chain(&self.observation.notes)
    }

    /// Writes all that was derived on this machine into `definition`. [`Self::store_project`] adds a project's archives.
    pub fn fill_in(&self, definition: &mut Definition) {
        definition.places = self.places.iter().map(|(place, _)| place.directory.clone()).collect();
        let options = &mut definition.options;
        options.data = Some(self.settings.data());
        options.user.clone_from(&self.settings.user);
        // Other machines do not derive the places of units or of a command again, so `--replicate` has to name them all.
        // Those of a project follow from its Compose file.
        if self.capture.is_some() {
            options.replicate.clone_from(&self.settings.choices.replicate);
        } else {
            options.replicate =
                self.places.iter().filter_map(|(place, _)| place.original.clone()).collect();
        }
        let mut observed = self.observation.observed.clone();
        if let Some(units) = self.payload.units() {
            options.unit = units.all().cloned().collect();
            // The unit's own timeout applies only if the user has given none. 0 means that there is none to apply.
            let seconds =
                |given: Option<Duration>, property, time_max| match units.own_timeout(property) {
                    Some(of_unit) if given.is_none() => of_unit.min(time_max).as_secs(),
                    _ => 0,
                };
            observed.activation_seconds =
                seconds(options.start_timeout, "TimeoutStartUSec", ACTIVATION_TIME_MAX);
            observed.deactivation_seconds =
                seconds(options.stop_timeout, "TimeoutStopUSec", DEACTIVATION_TIME_MAX);
        }
        definition.observed = Some(observed);
        definition.code = Some(self.code());
    }

    /// Hashes the programs and checkouts that the application runs on this machine, and that the definition does not
    /// contain.
    pub fn code(&self) -> Code {
        Code::read(&self.settings, &self.payload)
    }

    /// Whether the application can run other code although its definition stays the same. A command or a service always
    /// can. A project can if it binds a directory, replicated or local, whose files are not stored in the definition.
    pub fn has_outside_code(&self) -> bool {
        let Some((_, layout)) = self.payload.plan.as_deref() else { return true };
        layout.moved.iter().any(|volume| volume.entry.bind_source().is_some())
            || self.local_paths().iter().any(|path| path.is_absolute() && path.is_dir())
    }

    /// The ports, names and paths that the application occupies on each machine. `definition` has to be
    /// [filled in](Self::fill_in) already.
    pub fn host_resources(&self, definition: &Definition) -> HostResources {
        let project =
            self.payload.plan.as_deref().map(|(model, _)| (&model.config, model.directory()));
        definition.host_resources_with(project)
    }

    /// Writes the archives of a project to the mount, and completes its definition.
    pub fn store_project(
        &self,
        store: &Store,
        definition: &mut Definition,
    ) -> Result<(), GuardError> {
        let installation = Installation::new(&self.settings.name);
        let Some(capture) = &self.capture else { return Ok(()) };
        capture.store(store, &installation, definition)
    }

    /// Copies the data while the application still runs.
    pub fn begin_transfer(
        &self,
        definition: &mut Definition,
        progress: Progress<'_>,
    ) -> Result<Transfer, GuardError> {
        let data = self.settings.data();
        self.payload.create_directory(&data).map_err(failed("create", &data))?;
        // An addition marks the directory as incomplete, with this node's name.
        let marker =
            (self.is_new && !self.places.is_empty()).then_some(self.settings.node.as_str());
        let transfer = Transfer::begin(&data, &self.places_to_copy(), marker, progress)?;
        // The names of the files' owners are recorded, so that other machines can map them to their own uids and gids.
        // That is not done for a project, because the ids in a container's files are the container's own.
        if let Some(observed) = definition.observed.as_mut()
            && self.capture.is_none()
        {
            let (uids, gids): (BTreeSet<_>, BTreeSet<_>) = transfer.owners().unzip();
            observed.users.extend(Accounts::users().names_of(uids));
            observed.groups.extend(Accounts::groups().names_of(gids));
        }
        Ok(transfer)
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
            let is_running_here = !self.observation.pids.is_empty();
            if self.has_copies() || self.is_new || is_running_here {
                owners::adopt(&data, observed, &transfer.copies())
                    .map_err(failed("change the owners in", &data))?;
            }
        }

        // A place that had no original at the time of the plan may have got one since, even while the application
        // stopped.
        for (place, _) in
            self.places.iter().filter(|(_, content)| *content == InitialContent::Empty)
        {
            if let Some(original) = place.original.as_ref().filter(|path| path.exists()) {
                copy_all(&place.label, original, &data.join(&place.directory), progress)?;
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
        if place.original.is_some() {
            return Ok(());
        }
        let target = self.settings.data().join(&place.directory);
        let scratch = Installation::new(&self.settings.name).scratch_directory();
        let copy = || {
            // The files are read from a copy of the container. An addition has made that copy at the stop, and an update
            // makes it here. The container of an update cannot be read directly, because it mounts a file that the guard
            // provides only while this machine may run the application.
            let existing =
                self.original.kept().iter().find(|copy| copy.original == container.name());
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

    /// Whether there is something to go back to if the addition fails: the original was running, or there are files to
    /// copy.
    pub fn has_something_to_restore(&self) -> bool {
        self.original.was_running() || self.size_to_copy().files > 0
    }

    /// Stops the units or the project that ran before the addition. The user stops a command.
    pub fn stop_original(&self) -> Result<(), GuardError> {
        self.original
            .stop(&Installation::new(&self.settings.name))
            .map_err(GuardError::system("stop the application"))
    }

    /// Returns how to undo the addition. Call it before the transfer begins. `release` is the addition's number in the
    /// application's history. `revision` counts the changes of the approved definition under this name before it.
    pub fn undo_plan(&self, release: u64, revision: u64) -> UndoPlan {
        let data = self.settings.data();
        UndoPlan {
            release,
            revision,
            revival: self.original.restart_plan(),
            is_new_directory: !data.exists(),
            copies: self.places_to_copy().iter().map(|place| data.join(&place.directory)).collect(),
            data,
        }
    }

    /// Whether any place has to be copied from this machine.
    pub fn has_copies(&self) -> bool {
        !self.places_to_copy().is_empty()
    }

    /// Why this machine could not make all clients wait until a new release has passed its first health check, or `None`
    /// if it can. The guard holds clients back with a firewall, which does not cover Unix sockets.
    pub fn obstacle_to_holding_clients(&self) -> Option<&'static str> {
        let observed = Some(&self.observation.observed);
        if let Some(why) = holding::obstacle(&self.settings, &self.payload, observed) {
            Some(why)
        } else if holding::shared_socket(&self.payload).is_some() {
            Some("other users can reach its Unix socket")
        } else if holding::outside_socket(&self.payload.processes()).is_some() {
            Some("it is connected to the Unix socket of another program")
        } else {
            None
        }
    }

    /// Describes the first difference between the guarded application that runs here and the original, if there is one.
    pub async fn first_change(&self) -> Result<Option<String>, GuardError> {
        self.original
            .first_change(&self.observation.observed.hostnames, &self.observation.decided)
            .await
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether the guard restricts the paths to which the application can write.
    pub fn is_confined(&self) -> bool {
        self.payload.confinement.writable().is_some()
    }

    /// Whether it is a command without directories of its own, so that nothing has to be stopped or copied.
    pub fn is_plain(&self) -> bool {
        self.payload.is_plain()
    }
}
