//! Plans how the cluster takes over an application that runs on this machine (`app add`), or how it replaces the
//! definition of one that it runs already (`app update`), and then copies the data for that.
//!
//! A *definition* is the stored description from which the *guard*, the supervisor on each machine, runs the
//! application. A *place* is a directory or file of the application that is kept on the replicated mount, and its
//! *original* is what this machine has at the usual path. A *need* is something that each machine must have, such as a
//! user or a free port.
//!
//! [`Adoption::plan`] [observes](super::observation) the application, checks all that can be checked, and changes
//! nothing. The caller then uses [`Adoption::begin_transfer`] while the application still runs, stops it, and uses
//! [`Adoption::complete_transfer`]. The original files are only read.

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
use litefs_py_guard::places::{Place, undecided};
use litefs_py_guard::settings::{Settings, Workload};
use litefs_py_guard::sharing;
use litefs_py_guard::tree::{TreeSize, join, remove_all, walk};
use litefs_py_guard::usual_paths::UsualPaths;

/// From this size on, a directory may be a media library that the user would rather keep on a network share.
const LIBRARY_BYTES: u64 = 10 << 30;

/// Upper limits for the start and stop timeouts that are taken from a systemd unit. A unit may allow any time, but a
/// machine on which it hangs has to give up, and systemd ends the guard after 10 minutes.
const ACTIVATION_TIME_MAX: Duration = Duration::from_mins(15);
const DEACTIVATION_TIME_MAX: Duration = Duration::from_mins(5);

/// Figures of a small machine, for estimating the downtime: the time to install a definition, and the rates of the work
/// that is done while the application is stopped.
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
    /// The update takes over the containers that the user has started.
    pub is_as_started: bool,
    /// The update may bring older images, and the application may have other ports afterwards.
    pub is_forced: bool,
}

/// The plan for running an application under a new definition: what is replicated, what has to be copied, and what each
/// machine needs.
pub struct Adoption {
    settings: Settings,
    /// The command, units or Compose project that the settings resolve to on this machine.
    payload: Payload,
    observation: Observation,
    /// The application as it ran before an addition. For an update it is [`Original::Command`], which needs no stop here.
    original: Original,
    /// The application has no definition yet.
    is_new: bool,
    /// The total size of the large SQLite databases that are copied.
    database_bytes: u64,
    /// The size of the files in containers' writable layers, which can be copied only after the stop.
    downtime_bytes: u64,
    pub places: Vec<(Place, InitialContent)>,
    /// The places of the last definition that the new one lacks.
    pub dropped: Vec<PathBuf>,
    /// The files and images that go into the definition, if the application is a Compose project.
    pub capture: Option<Capture>,
}

/// Returns warnings for the user about the files of a place.
fn notes_on(place: &Place, entries: &[(PathBuf, Metadata)]) -> Vec<String> {
    let label = &place.label;
    let names = || entries.iter().filter_map(|(relative, _)| relative.file_name()?.to_str());
    let mut notes = Vec::new();
    if names().any(|name| ["PG_VERSION", "ibdata1"].contains(&name)) {
        notes.push(format!(
            "{label} belongs to a database server, whose commits become several times slower and write far more to the disks"
        ));
    }
    if TreeSize::from_entries(entries).bytes > LIBRARY_BYTES {
        notes.push(format!("every machine will store all of {label}; if it is on a share, or can be left behind, give --local"));
    }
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
    /// `last` is the current definition for an update, and `None` for an addition. Its places are on the mount already,
    /// and any other place must not exist there yet.
    pub async fn plan(
        mut settings: Settings,
        last: Option<&Definition>,
        adoption_options: AdoptionOptions,
    ) -> Result<Self, GuardError> {
        if let Some(origin) = last.and_then(|last| last.origin.as_ref()) {
            return Err(GuardError::Usage(format!(
                "a clone cannot be updated; remove it, and clone {} again, with --image or another command",
                origin.name
            )));
        }
        let is_new = last.is_none();
        let earlier = last.and_then(|last| last.observed.as_ref());
        settings.choices.files.extend(earlier.iter().flat_map(|it| it.files.clone()));
        if matches!(settings.workload, Workload::Command(_)) && settings.user.is_none() {
            settings.user = last.and_then(|last| last.options.user.clone());
        }
        let mut observation = Observation::begin(&mut settings, earlier, is_new).await?;
        if adoption_options.is_forced {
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
            downtime_bytes: 0,
            places: Vec::new(),
            dropped: Vec::new(),
            capture: None,
        };
        adoption.survey(last.map_or(&[], |last| &last.places)).await?;
        if adoption.settings.every_machine {
            sharing::check_servers(&adoption.settings, &adoption.payload)?;
        }
        adoption.plan_workload(last, adoption_options).await?;
        let mut checked = adoption.needs();
        checked.retain(|need| adoption.is_checked(need));
        needs::check(checked, adoption.payload.docker()).await?;
        adoption.check_room()?;
        Ok(adoption)
    }

    /// Whether planning verifies this need on this machine. A running application occupies its own ports, and a missing
    /// network is created only once the user has agreed to the plan, so those are skipped.
    fn is_checked(&self, need: &Need) -> bool {
        let is_created = |name: &String| {
            let creates = |it: &Need| matches!(it, Need::Network { name: its, creation: Some(_) } if its == name);
            self.observation.observed.needs.iter().any(creates)
        };
        match need {
            Need::Network { name, .. } => !is_created(name),
            Need::FreePort(_) => self.is_new && self.observation.pids.is_empty(),
            _ => true,
        }
    }

    /// Determines the initial content of each place, and fails if one cannot be copied safely. `known` are the places
    /// of the previous definition.
    async fn survey(&mut self, known: &[PathBuf]) -> Result<(), GuardError> {
        let data = self.settings.data();
        // An interrupted addition leaves a marker with its node's name. Only that node may overwrite the partial copy.
        let begun_on = if self.is_new { begun_on(&data) } else { None };
        if begun_on.as_ref().is_some_and(|node| *node != self.settings.node) {
            check_complete(&data)?;
        }
        let mut files = HashSet::new();
        for place in &self.payload.places {
            let is_there = known.iter().any(|known| place.directory.starts_with(known));
            let path = data.join(&place.directory);
            if !is_there && begun_on.is_none() && path.exists() {
                return Err(GuardError::Input(format!(
                    "{} exists, and may be newer than {}; rename it if you want this machine's files",
                    path.display(),
                    place.label
                )));
            }
            let content = match place.original.as_ref().filter(|path| !is_there && path.exists()) {
                Some(original) => {
                    let entries = walk(original).map_err(failed("read", original))?;
                    let own: HashSet<_> = entries
                        .iter()
                        .map(|(_, metadata)| FileId::from_metadata(metadata))
                        .collect();
                    let unjournaled =
                        unjournaled_databases(&self.observation.pids, |file| own.contains(&file));
                    for (relative, metadata) in &entries {
                        let path = join(original, relative);
                        if metadata.file_type().is_char_device()
                            || metadata.file_type().is_block_device()
                        {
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
                        if is_large_database(&path, metadata) {
                            self.database_bytes += metadata.len();
                        }
                    }
                    files.extend(own);
                    self.observation.notes.extend(notes_on(place, &entries));
                    InitialContent::Copy(TreeSize::from_entries(&entries))
                }
                None if is_there => InitialContent::OnTheMount,
                None => match self.container_with(place) {
                    Some((_, _, extent)) => {
                        self.downtime_bytes += extent.bytes;
                        InitialContent::Copy(extent)
                    }
                    None => InitialContent::Empty,
                },
            };
            self.places.push((place.clone(), content));
        }
        let is_kept = |known: &&PathBuf| {
            self.payload.places.iter().any(|it| known.starts_with(&it.directory))
        };
        self.dropped =
            known.iter().filter(|known| !is_kept(known)).map(|it| data.join(it)).collect();
        let Some(project) = self.payload.project() else {
            return check_unwritten(&files, &self.observation.pids);
        };
        for neighbour in project.neighbours().await? {
            let is_written = |place: &&Place| {
                neighbour
                    .mounts
                    .iter()
                    .any(|mount| mount.is_writable && is_mount_of_place(mount, place))
            };
            if let Some(Place { label, .. }) = self.copies().into_iter().find(is_written) {
                let name = neighbour.name();
                return Err(GuardError::Input(format!(
                    "the container {name} can write to {label}; stop it first"
                )));
            }
        }
        check_unwritten(&files, &self.observation.pids)
    }

    /// Finds the container whose writable layer has the files of a place. Returns it with the files' path in it and their
    /// size, or `None` unless the user has chosen to replicate that path.
    fn container_with(&self, place: &Place) -> Option<(&Container, PathBuf, TreeSize)> {
        let (_, layout) = self.payload.plan.as_deref()?;
        let chosen = layout
            .moved
            .iter()
            .find(|it| it.place.directory == place.directory)?
            .container_path()?;
        let (container, extent) = self.observation.containers.holder_of(&chosen)?;
        self.settings.choices.in_containers.contains(&chosen).then_some((
            container,
            chosen.path,
            extent,
        ))
    }

    /// Fails if an update would lose the data in `left_behind`: the unreplicated paths at which the guard of the `active`
    /// machine has found files. Each has to be replicated from here, or declared local, because the update replaces the
    /// containers, and the new release may start on another machine.
    pub fn check_decided(&self, active: &str, left_behind: &[String]) -> Result<(), GuardError> {
        let choices = &self.settings.choices;
        let in_containers = choices.in_containers.iter().map(|it| it.path.as_path());
        let replicated: Vec<_> = self.payload.own_paths().chain(in_containers).collect();
        let paths = left_behind.iter().map(PathBuf::from);
        let wanted =
            paths.filter(|path| !self.payload.accepted.iter().any(|it| path.starts_with(it)));
        let is_here = active == self.settings.node;
        let is_taken = |path: &PathBuf| is_here && replicated.iter().any(|it| path.starts_with(it));
        let open: BTreeSet<_> = wanted.filter(|path| !is_taken(path)).collect();
        match open.first() {
            Some(path) if !is_here => Err(GuardError::Input(format!(
                "{} keeps data in {} on {active}; run the update there with --replicate, or give --local",
                self.settings.name,
                path.display()
            ))),
            _ => undecided(&self.settings.name, open),
        }
    }

    /// Makes the checks that depend on the kind of application. For a Compose project, it also chooses the files and
    /// images.
    async fn plan_workload(
        &mut self,
        last: Option<&Definition>,
        adoption_options: AdoptionOptions,
    ) -> Result<(), GuardError> {
        if adoption_options.is_forced {
            self.observation.observed.ports.clear();
            self.observation.observed.needs.retain(|need| !need.is_used_by_instance());
        }
        if let Some((project, plan)) = self.payload.planned_project() {
            let is_as_started = self.is_new || adoption_options.is_as_started;
            if is_as_started {
                self.observation.started.check(&project.docker, &plan.0, &plan.1).await?;
            }
            let started = is_as_started.then_some(&self.observation.started);
            let last = last.and_then(|last| last.project.as_ref());
            let mut capture = Capture::plan(
                &project.docker,
                plan,
                &self.settings.choices,
                started,
                last,
                adoption_options.copies_images,
            )
            .await?;
            if let Workload::Compose { invocation, .. } = &self.settings.workload {
                capture.keep_invocation(invocation);
            }
            capture.check_readable(&self.settings.name).await?;
            if !self.is_new && !adoption_options.is_forced {
                capture.check_age(&self.settings.data())?;
            }
            if !is_as_started {
                capture.forget_unpublished(&mut self.observation.observed.ports, last);
            }
            self.observation.observed.frozen.clone_from(capture.frozen());
            self.capture = Some(capture);
        } else if let Workload::Units { units, is_derived } = &self.settings.workload {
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
        } else if let Some(to) = first_in_use(&self.settings.to).await
            && self.is_new
        {
            return Err(GuardError::TargetInUse(to));
        }
        Ok(())
    }

    /// The places that have to be copied to the mount.
    fn copies(&self) -> Vec<&Place> {
        self.places
            .iter()
            .filter(|(_, content)| matches!(content, InitialContent::Copy(_)))
            .map(|(place, _)| place)
            .collect()
    }

    /// The number and the size of all files that go to the mount, including the images.
    pub fn extent(&self) -> TreeSize {
        let images = self.capture.iter().flat_map(Capture::images).filter_map(|(_, bytes)| bytes);
        let mut all = TreeSize { files: 0, bytes: images.sum() };
        for (_, content) in &self.places {
            if let InitialContent::Copy(extent) = content {
                all.files += extent.files;
                all.bytes += extent.bytes;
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
        let seconds = self.extent().files / CHECKED_FILES_PER_SECOND
            + self.database_bytes / speed
            + self.downtime_bytes / CONVERTED_BYTES_PER_SECOND;
        INSTALLATION_TIME + Duration::from_secs(seconds)
    }

    fn check_room(&self) -> Result<(), GuardError> {
        let mount = &self.settings.mount;
        let room = rustix::fs::statvfs(mount).map_err(|it| failed("measure", mount)(it.into()))?;
        let free = room.f_bavail.saturating_mul(room.f_frsize);
        let needed = self.extent().bytes;
        // An interrupted copy gives its space back.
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
    fn local(&self) -> BTreeSet<PathBuf> {
        let Some(((_, layout), capture)) = self.payload.plan.as_deref().zip(self.capture.as_ref())
        else {
            return self
                .settings
                .choices
                .local
                .iter()
                .chain(&self.observation.local)
                .cloned()
                .collect();
        };
        layout.local.iter().filter(|path| !capture.includes(path)).cloned().collect()
    }

    /// Lists [`Self::local`] for the user, together with what stays in the containers' writable layers.
    pub fn local_names(&self) -> impl Iterator<Item = String> {
        let paths = self.local().into_iter().map(|path| path.display().to_string());
        paths.chain(self.observation.local_in_containers.iter().cloned())
    }

    /// The unreplicated directories in which the application has no file yet. The guard reports files that appear there.
    pub fn watched(&self) -> impl Iterator<Item = &Path> {
        self.observation.observed.watched.iter().map(PathBuf::as_path)
    }

    /// What each machine has to have.
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = self.payload.needs_of_files(&self.settings);
        needs::merge(&mut needs, &self.observation.observed.needs);
        needs
    }

    /// The services, or the units, with the ports on which they have to listen.
    pub fn ports(&self) -> impl Iterator<Item = (&str, String)> {
        let name = |service: &'_ String| {
            if service.is_empty() {
                self.payload.units().map(|it| it.main.0.as_str())
            } else {
                None
            }
        };
        let listening =
            self.observation.observed.ports.iter().filter(|(_, ports)| !ports.is_empty());
        listening.map(move |(service, ports)| {
            (name(service).unwrap_or(service), litefs_py_guard::observation::list(ports))
        })
    }

    /// Lists for the user where the original files and containers are kept once the guard has started here.
    pub fn asides(&self) -> Vec<String> {
        let paths = UsualPaths::load(Installation::new(&self.settings.name).directory()).ok();
        let describe = |(place, content): &(Place, InitialContent)| {
            let InitialContent::Copy(extent) = content else { return None };
            let original = place.original.as_ref()?;
            let kept = match paths.as_ref().and_then(|paths| paths.aside(place)) {
                Some(aside) => aside.display().to_string(),
                None if extent.bytes == 0 => return None,
                None if place.has_usual_path() => {
                    format!("beneath the mounts at {}", original.display())
                }
                None => original.display().to_string(),
            };
            Some(format!("{}: {kept}", place.label))
        };
        let kept = self.original.kept().iter();
        let containers = kept.map(|it| format!("the container {}: {}", it.original, it.name));
        self.places.iter().filter_map(describe).chain(containers).collect()
    }

    /// The remarks for the user that planning has collected.
    pub fn notes(&self) -> impl Iterator<Item = &String> {
        let of_project = self.payload.plan.iter().flat_map(|plan| &plan.1.notes);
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
                    Some(own) if given.is_none() => own.min(time_max).as_secs(),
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
    /// can. A project can if it binds a directory whose files are not *frozen*, that is, stored in the definition.
    pub fn has_outside_code(&self) -> bool {
        let Some((_, layout)) = self.payload.plan.as_deref() else { return true };
        layout.moved.iter().any(|it| it.entry.bind_source().is_some())
            || self.local().iter().any(|path| path.is_absolute() && path.is_dir())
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
        self.capture.iter().try_for_each(|capture| capture.store(store, &installation, definition))
    }

    /// Copies the data while the application still runs.
    pub fn begin_transfer(
        &self,
        definition: &mut Definition,
        progress: Progress<'_>,
    ) -> Result<Transfer, GuardError> {
        let data = self.settings.data();
        self.payload.create_directory(&data).map_err(failed("create", &data))?;
        let marker =
            (self.is_new && !self.places.is_empty()).then_some(self.settings.node.as_str());
        let transfer = Transfer::begin(&data, &self.copies(), marker, progress)?;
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
        let observed = definition
            .observed
            .as_ref()
            .filter(|it| !it.users.is_empty() && !self.places.is_empty());
        // The directory records which uid and gid stand for each name. That has to be right for the newly copied files
        // too.
        if let Some(observed) = observed
            && (!self.copies().is_empty() || self.is_new || !self.observation.pids.is_empty())
        {
            owners::adopt(&data, observed, &transfer.copies())
                .map_err(failed("change the owners in", &data))?;
        }
        for (place, _) in
            self.places.iter().filter(|(_, content)| *content == InitialContent::Empty)
        {
            // The application may have made it only as it stopped.
            if let Some(original) = place.original.as_ref().filter(|path| path.exists()) {
                copy_all(&place.label, original, &data.join(&place.directory), progress)?;
            }
        }
        self.copies()
            .into_iter()
            .try_for_each(|place| self.copy_from_container(place, progress))?;
        transfer.complete(progress)
    }

    /// Copies a place out of the writable layer of a container. Does nothing if its files are not there.
    fn copy_from_container(&self, place: &Place, progress: Progress<'_>) -> Result<(), GuardError> {
        let Some((container, directory, _)) = self.container_with(place) else { return Ok(()) };
        if place.original.is_some() {
            return Ok(());
        }
        let target = self.settings.data().join(&place.directory);
        let scratch = Installation::new(&self.settings.name).scratch_directory();
        let copy = || {
            // An update has kept no container yet, and keeps one here. A guarded container cannot be read directly
            // without its permit, a file that exists only while this machine may run the application.
            let kept =
                self.original.kept().iter().find(|it| it.original == container.name()).cloned();
            let kept = kept.map_or_else(|| KeptContainer::keep(container, Vec::new()), Ok)?;
            remove_all(&target)?;
            copy_all(&place.label, &kept.extract(&directory, &scratch)?, &target, progress)
                .map_err(std::io::Error::other)
        };
        with_scratch(&scratch, copy).map_err(failed("copy", &directory))
    }

    /// Whether something would be lost if the application stayed added although it does not work.
    pub fn has_earlier_state(&self) -> bool {
        self.original.was_running() || self.extent().files > 0
    }

    /// Stops the units or the project that ran before the addition. The user stops a command.
    pub fn stop_original(&self) -> Result<(), GuardError> {
        self.original
            .stop(&Installation::new(&self.settings.name))
            .map_err(GuardError::system("stop the application"))
    }

    /// Returns how to undo the addition that makes `release`. `revision` is that of root's last approval of a definition
    /// under this name, or 0. Call it before the transfer begins.
    pub fn undo_plan(&self, release: u64, revision: u64) -> UndoPlan {
        let data = self.settings.data();
        UndoPlan {
            release,
            revision,
            revival: self.original.revival(),
            is_new_directory: !data.exists(),
            copies: self.copies().iter().map(|place| data.join(&place.directory)).collect(),
            data,
        }
    }

    /// Whether data of this machine will join the application's directory.
    pub fn has_copies(&self) -> bool {
        !self.copies().is_empty()
    }

    /// Why this machine could not make all clients wait until a new release has passed its first check, or `None` if it
    /// can.
    pub fn obstacle_to_holding_clients(&self) -> Option<&'static str> {
        let of_socket = |_| "other users can reach its Unix socket";
        let of_connection = |_| "it is connected to the Unix socket of another program";
        holding::obstacle(&self.settings, &self.payload, Some(&self.observation.observed))
            .or_else(|| holding::shared_socket(&self.payload).map(of_socket))
            .or_else(|| holding::outside_socket(&self.payload.processes()).map(of_connection))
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
