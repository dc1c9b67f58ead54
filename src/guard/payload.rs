//! The *payload* is what a guard runs: a command, some systemd units or a Docker Compose project.
//!
//! A *guard* is the process that supervises one application on one machine. It may run the application only while it has
//! the cluster's permission, the *grant*. [`Payload`] hides the differences between the three kinds from the rest of it.
//!
//! The application's data is in its *places*. A place is a directory or a file that the application expects at a *usual
//! path*, such as `/var/lib/gitea`, but that is kept in the application's directory on the replicated mount, such as
//! `/litefs/gitea/host/var/lib/gitea`. A [`Place`] has the former as `original`, and the latter, relative, as
//! `directory`. The guard takes these steps:
//!
//! 1. [`Payload::resolve`] examines the application on this machine, and finds its places.
//! 2. [`Payload::install`] keeps it from starting without a grant. It also stores the payload in a file for the
//!    *watchdog*, the process that starts the application.
//! 3. Before each start, [`Payload::prepare`] bind-mounts the places at their usual paths.
//! 4. After each run, [`Payload::kill`] ends its units or containers, and removes those mounts.
//!
//! The [`Mode`] says how the application has come here. The user may have started a guard by hand. Or `litefs-py app add`
//! has taken the application over, and has an *observation* of how it ran then: its users, ports and packages. Or it is
//! a *clone*, a copy of such an application for tests.

use std::ffi::OsString;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{geteuid, getppid};
use serde::{Deserialize, Serialize};

use super::accounts::User;
use super::blocking;
use super::compose::replacements::update_unit;
use super::compose::{Docker, Layout, Model, Project, needs_of};
use super::confinement::Confinement;
use super::error::GuardError;
use super::health::{Condition, ConditionQuery};
use super::isolation::SealedTree;
use super::mode::Mode;
use super::needs::Need;
use super::observation::Observed;
use super::owners;
use super::paths::guard_directory;
use super::places::{Place, outermost};
use super::processes::{kill_descendants, sample_descendants};
use super::settings::{Settings, Workload};
use super::systemd::software::Software;
use super::systemd::{Units, create_tmpfiles, derive_places};
use super::tool::is_installed;
use super::usual_paths::{self, UsualPaths};
use litefs_py_base::applications::LOG_UNITS_FILE;
use litefs_py_base::durable;

/// The watchdog and `litefs-py cleanup` read the payload from this file in the guard's directory.
const PAYLOAD_FILE: &str = "payload.json";

/// The three kinds of application that a guard can run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PayloadKind {
    /// A program with its arguments.
    Command(Vec<OsString>),
    Units(Units),
    Compose(Box<Project>),
}

/// An application, with all that the guard has found out about it on this machine. The fields with `serde(skip)` are
/// empty in a payload that was read from its file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Payload {
    pub kind: PayloadKind,
    /// The directories and files that are kept on the mount.
    pub places: Vec<Place>,
    /// The paths, as the application sees them, that the user has left unreplicated with `--local`.
    pub accepted: Vec<PathBuf>,
    /// Whether the application was started by hand, added or cloned, with its observation if it has one.
    #[serde(skip)]
    pub mode: Mode,
    /// The user that it runs as, if that is known.
    #[serde(skip)]
    pub user: Option<User>,
    /// The paths to which its writes are limited.
    #[serde(skip)]
    pub confinement: Confinement,
    /// The local directory with this machine's copy of the application's description, and with the list of the usual
    /// paths that [`Self::take_usual_paths`] has taken. It is `None` unless `app add` has taken the application over. It is
    /// also `None` in a `litefs-py dev` cluster, whose nodes share one machine.
    #[serde(default)]
    pub installation: Option<PathBuf>,
    /// It is a clone, so the places appear only in its own mount namespace. The machine's usual paths are the original's.
    #[serde(default)]
    is_isolated: bool,
    /// The read-only copy of the machine's files that is mounted while a cloned service or project runs.
    #[serde(default)]
    sealed_tree: Option<SealedTree>,
    /// The application's directory on the mount.
    #[serde(default)]
    data: PathBuf,
    /// The configuration of a Compose project, and what becomes of each of its volumes. It is `None` for other kinds.
    #[serde(skip)]
    pub plan: Option<Box<(Model, Layout)>>,
}

/// Fails if the program is missing, or if it starts containers, which the guard could not kill.
fn check_command(command: &[OsString]) -> Result<(), GuardError> {
    let program = command.first().cloned().unwrap_or_default();
    let is_docker = ["docker", "docker-compose"].iter().any(|it| Path::new(&program).ends_with(it));
    if is_docker && command.iter().any(|word| ["up", "run", "start"].iter().any(|it| word == it)) {
        let why = "a container outlives the command docker, so it would run twice; use --compose";
        return Err(GuardError::Input(why.to_owned()));
    }
    if !is_installed(&program) {
        return Err(GuardError::NoCommand(program.to_string_lossy().into_owned()));
    }
    Ok(())
}

/// The user that a command runs as: that of `--user`, or else the guard's. Fails if the guard cannot switch to that user,
/// or if the user could not reach the application's directory.
fn user_of_command(settings: &Settings) -> Result<User, GuardError> {
    let Some(name) = &settings.user else { return Ok(User::current()) };
    let lacking =
        |_| GuardError::Obstacle(format!("it lacks the user {name}; create it, or correct --user"));
    let user = User::named(name).map_err(lacking)?;
    if user.is_current() {
        return Ok(user);
    }
    if !geteuid().is_root() {
        return Err(GuardError::NotRoot);
    }
    // With places, the command reaches its data at their usual paths, and needs no access to the mount.
    let has_places = !settings.choices.replicate.is_empty() || settings.choices.whole.is_some();
    if has_places {
        return Ok(user);
    }
    let data = settings.data();
    match data.ancestors().skip(1).find(|parent| parent.exists() && !user.can_search(parent)) {
        Some(forbidden) => Err(GuardError::Input(format!(
            "the user {name} cannot enter {}, which has its directory; put it into the group of mount.group, or give --replicate",
            forbidden.display()
        ))),
        None => Ok(user),
    }
}

/// The name of the systemd service whose main process this is, if there is one (`systemd.special(7)`, `cgroups(7)`).
pub fn own_service() -> Option<String> {
    if !getppid()?.is_init() {
        return None;
    }
    litefs_py_base::procfs::own_service()
}

impl Payload {
    /// A payload that is only this command, without places or confinement.
    pub fn from_command(command: Vec<OsString>) -> Self {
        Self {
            kind: PayloadKind::Command(command),
            places: Vec::new(),
            accepted: Vec::new(),
            mode: Mode::ByHand,
            user: None,
            confinement: Confinement::Unwanted,
            installation: None,
            is_isolated: false,
            sealed_tree: None,
            data: PathBuf::new(),
            plan: None,
        }
    }

    /// Builds a payload without a `plan`, and derives its other fields from the settings.
    fn new(kind: PayloadKind, places: Vec<Place>, user: Option<User>, settings: &Settings) -> Self {
        let takes_usual_paths =
            settings.mode.policy().replaces_original && !settings.shares_machine;
        let installed = if takes_usual_paths { settings.installation.as_ref() } else { None };
        let confinement = match &kind {
            PayloadKind::Command(_) => Confinement::for_command(settings, &places, user.as_ref()),
            PayloadKind::Units(_) => Confinement::for_units(settings, &places, user.as_ref()),
            PayloadKind::Compose(_) => Confinement::Unwanted,
        };
        Self {
            kind,
            places,
            user,
            confinement,
            accepted: settings.choices.local.clone(),
            mode: settings.mode.clone(),
            installation: installed.map(|it| it.directory.clone()),
            is_isolated: settings.mode.origin().is_some(),
            sealed_tree: SealedTree::from_settings(settings),
            data: settings.data(),
            plan: None,
        }
    }

    /// Examines the application on this machine, and changes nothing. Fails if it could not start here.
    pub async fn resolve(settings: &Settings) -> Result<Self, GuardError> {
        // `choices` has the paths of `--replicate` and `--local`, and as `whole` that of `--data-at`.
        let choices = &settings.choices;
        // Bind mounts, units and Compose projects all need root.
        let has_binds = !choices.replicate.is_empty() || choices.whole.is_some();
        let is_plain = matches!(settings.workload, Workload::Command(_)) && !has_binds;
        if !is_plain && !geteuid().is_root() {
            return Err(GuardError::NotRoot);
        }
        let mut places: Vec<_> =
            choices.replicate.iter().map(|path| choices.place_of(path)).collect();
        let (kind, user) = match &settings.workload {
            Workload::Command(command) => {
                check_command(command)?;
                (PayloadKind::Command(command.clone()), Some(user_of_command(settings)?))
            }
            Workload::Units { units, is_derived } => {
                units.all().try_for_each(|unit| unit.check(settings.mode.policy().drop_in))?;
                // Unless the user has given `--data`, the units' own settings, such as `StateDirectory=`, name places too.
                if *is_derived {
                    places.extend(derive_places(units, choices, &settings.mount)?);
                    if places.is_empty() && !settings.mode.policy().may_lack_data {
                        let why = "it does not say where it keeps its data; name that directory with --replicate";
                        return Err(units.main.failure(why.to_owned()));
                    }
                }
                (PayloadKind::Units(units.clone()), units.user())
            }
            Workload::Compose { invocation, original_file } => {
                // A project's places are its volumes, which its `layout` has already, so the steps below do not apply.
                let (project, model, layout) =
                    Project::resolve(settings, invocation, original_file.as_deref()).await?;
                let mut payload = Self::new(
                    PayloadKind::Compose(Box::new(project)),
                    layout.places(),
                    None,
                    settings,
                );
                payload.accepted.extend(layout.local_targets.iter().cloned());
                payload.plan = Some(Box::new((model, layout)));
                return Ok(payload);
            }
        };
        // A place within another one needs no mount of its own.
        let mut places = outermost(places);
        // `--data-at` shows the application's whole directory at one path, which replaces the places below that path.
        if let Some(whole) = &choices.whole {
            places.retain(|place| {
                place.original.as_ref().is_some_and(|path| !path.starts_with(whole))
            });
            places.push(Place { directory: PathBuf::new(), ..Place::from_host_path(whole) });
        }
        let paths: Vec<_> = places.iter().filter_map(|place| place.original.as_deref()).collect();
        choices.check(&paths, &settings.mount)?;
        Ok(Self::new(kind, places, user, settings))
    }

    /// Whether it is a command without places. Such a command is only some processes below the guard, with nothing to
    /// install or clean up.
    pub fn is_plain(&self) -> bool {
        matches!(self.kind, PayloadKind::Command(_)) && self.places.is_empty()
    }

    pub fn project(&self) -> Option<&Project> {
        if let PayloadKind::Compose(project) = &self.kind { Some(project) } else { None }
    }

    /// The Compose project with its [`Self::plan`]. Returns `None` for other kinds, and for a payload that was read
    /// from its file.
    pub fn planned_project(&self) -> Option<(&Project, &(Model, Layout))> {
        self.project().zip(self.plan.as_deref())
    }

    pub fn units(&self) -> Option<&Units> {
        if let PayloadKind::Units(units) = &self.kind { Some(units) } else { None }
    }

    pub fn docker(&self) -> Option<&Docker> {
        self.project().map(|project| &project.docker)
    }

    /// What each machine needs to have according to a project's Compose files, such as devices. It is empty for other
    /// kinds.
    pub fn needs_of_files(&self, settings: &Settings) -> Vec<Need> {
        let Some((project, (model, layout))) = self.planned_project() else {
            return Vec::new();
        };
        needs_of(
            model,
            layout,
            &project.directories().collect::<Vec<_>>(),
            settings.address.map(|floating| floating.ip),
        )
    }

    /// The observation, if it names users to whom the replicated files have to be given on each machine.
    pub fn observation_with_owners(&self) -> Option<&Observed> {
        self.mode
            .observation()
            .filter(|observed| !observed.users.is_empty() && !self.places.is_empty())
    }

    /// The packages and the configuration files of a service: first those of this machine, and then those that ran last
    /// on the data. Returns `None` unless it is an observed service with places. This call blocks.
    pub fn software(&self) -> Option<(Software, Software)> {
        let observed = self.mode.observation()?;
        if self.units().is_none() || self.places.is_empty() {
            return None;
        }
        let replicated = self.places.iter().filter_map(|place| place.original.clone());
        let ignored: Vec<_> = replicated.chain(self.accepted.iter().cloned()).collect();
        Some((Software::read_machine(observed, &ignored), Software::recorded(&self.data)))
    }

    /// Records the packages and configuration files of a service in its directory. Call this before each start. It
    /// fails if a package is older than one that has run on the data, and may have migrated it. This call blocks.
    pub fn record_software(&self) -> Result<(), GuardError> {
        let Some((local, recorded)) = self.software() else { return Ok(()) };
        local.check_versions(&recorded, &self.data)?;
        local.record(&self.data).map_err(GuardError::system("record the versions of the packages"))
    }

    /// Reads the payload that a guard has installed on this machine since the last boot, if there is one.
    /// This call blocks.
    pub fn installed(application: &str) -> io::Result<Option<Self>> {
        match fs::read(guard_directory(application).join(PAYLOAD_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Keeps the application from starting without the grant, by a drop-in for each unit or by a Compose override file.
    /// It also stores the payload, and tells the local daemon where the application's log is. This call blocks.
    pub fn install(&self, settings: &Settings) -> io::Result<()> {
        // The log is the journal of the guard's own service, of the application's units, and of the service that updates
        // a project when somebody has replaced its containers.
        let units = self.units().into_iter().flat_map(Units::all).map(|unit| unit.0.clone());
        let is_added_project = self.project().is_some() && self.installation.is_some();
        let updater = is_added_project.then(|| update_unit(&settings.name));
        let log_units: Vec<_> = own_service().into_iter().chain(units).chain(updater).collect();
        // Only root can write the guard's directory. Without root, the payload is a plain command, which needs no file.
        if !geteuid().is_root() || (self.is_plain() && log_units.is_empty()) {
            return Ok(());
        }
        let directory = guard_directory(&settings.name);
        DirBuilder::new().recursive(true).mode(0o755).create(&directory)?;
        durable::write_with_mode(&directory, PAYLOAD_FILE, 0o600, &serde_json::to_vec(self)?)?;
        fs::write(directory.join(LOG_UNITS_FILE), log_units.join("\n"))?;
        match &self.kind {
            PayloadKind::Command(_) => Ok(()),
            PayloadKind::Units(units) => units.install(
                &settings.name,
                settings.mode.policy().drop_in,
                self.confinement.writable(),
            ),
            PayloadKind::Compose(project) => project.install(),
        }
    }

    /// Moves this machine's own files away from the usual paths, and makes access to those paths fail while the application
    /// runs elsewhere. So nobody takes old files for the live data. No program may be using the files. It does nothing
    /// without an `installation`.
    pub async fn take_usual_paths(&self) -> Result<(), GuardError> {
        let Some(installation) = self.installation.clone() else { return Ok(()) };
        let mut places: Vec<_> =
            self.places.iter().filter(|place| place.has_usual_path()).cloned().collect();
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
        let has_packages = self.units().is_some();
        let take = move || {
            // The scripts of a service's packages need the usual paths. A hook makes those accessible while dpkg runs.
            if has_packages {
                Units::install_dpkg_hook()?;
            }
            UsualPaths::load(&installation)?.take(&places)
        };
        blocking::run(take).await.map_err(GuardError::system("set this machine's own files aside"))
    }

    /// The usual paths, except those of Docker's volumes. Their parent directories are the user's business.
    pub fn usual_paths_outside_docker(&self) -> impl Iterator<Item = &Path> {
        let places =
            self.places.iter().filter(|place| place.has_usual_path() && place.volume.is_none());
        places.filter_map(|place| place.original.as_deref())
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
        // Create the places. A project's volumes may also be within one of them, so those are created too.
        self.create_directory(data)?;
        let volumes = self.plan.as_deref().into_iter().flat_map(|(_, layout)| &layout.moved);
        let volume_places = volumes.map(|volume| &volume.place);
        self.places.iter().chain(volume_places).try_for_each(|place| place.create(data))?;

        self.set_owners(data)?;

        // Mount the places at their usual paths.
        match &self.installation {
            Some(installation) => UsualPaths::load(installation)?.bind(data)?,
            None => {
                self.places_to_bind()
                    .iter()
                    .try_for_each(|place| usual_paths::bind(place, data))?;
            }
        }

        // Create what the application expects beside its data.
        if let Some(writable) = self.confinement.writable() {
            writable.create_missing(self.user.as_ref())?;
        }
        match &self.kind {
            PayloadKind::Command(_) => {}
            PayloadKind::Units(_) if self.is_isolated => {}
            // The rules of `tmpfiles.d` have reached only the local disk at boot, so they are applied again.
            PayloadKind::Units(_) => self
                .places
                .iter()
                .filter_map(|place| place.original.as_deref())
                .for_each(create_tmpfiles),
            // The project's directory has a link to the guard's Compose override file. If that directory is a place
            // itself, the mount has just hidden the link.
            PayloadKind::Compose(project) => project.link_override(),
        }
        Ok(())
    }

    /// Gives the files in `data` to this machine's users, whose numbers may differ from those on other machines.
    fn set_owners(&self, data: &Path) -> io::Result<()> {
        // With an observation, a record in `data` says which user's name each number stands for. Without that record,
        // the places of a service are given to the user of its units. The record is also missing at the first start
        // after an update has added the observation.
        let has_record =
            self.observation_with_owners().is_some() && data.join(owners::RECORD_FILE).exists();
        if !has_record && let Some(units) = self.units() {
            for place in &self.places {
                let Some(usual_path) = &place.original else { continue };
                units.chown_to_service_user(&data.join(&place.directory), usual_path)?;
            }
        }
        // This renumbers the owners by the record, or writes the first record.
        if let Some(observed) = self.observation_with_owners() {
            owners::adopt(data, observed, &[])?;
        }
        self.give_to_command_user(data)
    }

    /// The user of a command, if that is not the guard's.
    pub(super) fn other_user(&self) -> Option<&User> {
        self.user
            .as_ref()
            .filter(|user| matches!(self.kind, PayloadKind::Command(_)) && !user.is_current())
    }

    /// Gives a command's places to the user of `--user`, or the whole of `data` if it has no places. This call blocks.
    fn give_to_command_user(&self, data: &Path) -> io::Result<()> {
        let Some(user) = self.other_user() else { return Ok(()) };
        if self.is_plain() {
            return owners::give(data, user.uid, user.gid);
        }
        let mut places = self.places.iter().map(|place| data.join(&place.directory));
        places.try_for_each(|top| owners::give(&top, user.uid, user.gid))
    }

    /// The places that the guard bind-mounts if there is no `installation`. Docker mounts those of a project itself, and a
    /// clone gets them in its own mount namespace.
    fn places_to_bind(&self) -> &[Place] {
        if self.project().is_some() || self.is_isolated { &[] } else { &self.places }
    }

    /// Kills the descendants of this process, and then calls [`Self::kill`]. Returns when no process of the application is
    /// left. This call blocks.
    pub fn kill_with_descendants(&self) {
        kill_descendants();
        self.kill();
    }

    /// Kills the units or containers, which do not run below the guard, and keeps them from starting again. Then it
    /// unmounts the data from the usual paths. This call blocks.
    pub fn kill(&self) {
        match &self.kind {
            PayloadKind::Command(_) => {}
            PayloadKind::Units(units) => units.kill(),
            PayloadKind::Compose(project) => project.kill(),
        }
        self.unbind();
        self.sealed_tree.iter().for_each(SealedTree::unmount);
    }

    /// Unmounts the places from their usual paths. No process of the application may be left. This call blocks.
    fn unbind(&self) {
        match &self.installation {
            Some(installation) => {
                if let Err(error) = UsualPaths::load(installation).and_then(|paths| paths.unbind())
                {
                    tracing::warn!("{error}");
                }
            }
            None => self.places_to_bind().iter().for_each(usual_paths::unbind),
        }
    }

    /// The ids of the application's processes. For a command, these are the caller's descendants. This call blocks.
    pub fn processes(&self) -> Vec<u32> {
        match &self.kind {
            PayloadKind::Command(_) => sample_descendants(),
            PayloadKind::Units(units) => units.processes(),
            PayloadKind::Compose(project) => project.processes(),
        }
    }

    /// The TCP port at which clients reach the application from other machines, if one is known.
    pub fn port(&self, settings: &Settings) -> Option<u16> {
        // The guard's own port, which it forwards to the application.
        let forwarded = settings.listen.first();
        // With a floating IP address and no --listen, clients connect to the application's own port.
        let direct = if settings.address.is_some() { settings.to.first() } else { None };
        let published_by_compose = self.plan.as_deref().and_then(|(model, _)| model.port());
        forwarded.or(direct).map(std::net::SocketAddr::port).or(published_by_compose)
    }

    /// How long the application may take to stop: `--stop-timeout`, or more if its units or its Compose files allow more.
    /// A service that is stopped during its start may hang, so it gets its units' time only if it `was_ready`.
    pub fn stop_timeout(&self, settings: &Settings, was_ready: bool) -> Duration {
        let allowed = match (self.project(), self.mode.observation()) {
            (Some(project), _) => project.stop_timeout,
            (None, Some(observed)) if was_ready => {
                Duration::from_secs(observed.deactivation_seconds)
            }
            (None, _) => Duration::ZERO,
        };
        settings.stop_timeout.max(allowed)
    }

    /// What systemd, Docker and the kernel say about the running application. A command always counts as up.
    pub async fn condition(&self, query: ConditionQuery) -> Condition {
        match &self.kind {
            PayloadKind::Command(_) => Condition::Up,
            PayloadKind::Compose(project) => {
                project.condition(self.mode.observation(), query).await
            }
            PayloadKind::Units(units) => {
                let units = units.clone();
                let mode = self.mode.clone();
                match blocking::run(move || units.condition(mode.observation(), query)).await {
                    Ok(condition) => condition,
                    Err(error) => Condition::Unknown(error.to_string()),
                }
            }
        }
    }
}
