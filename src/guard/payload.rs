//! What a guard runs, with all that it has found out about it on this machine.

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
use super::compose::habits::update_unit;
use super::compose::{Docker, Layout, Model, Project, needs_of};
use super::confinement::Confinement;
use super::error::GuardError;
use super::health::{Condition, Inquiry};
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

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Kind {
    Command(Vec<OsString>),
    Units(Units),
    Compose(Box<Project>),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Payload {
    pub kind: Kind,
    pub places: Vec<Place>,
    /// The paths, as the application sees them, that the user has left on each machine.
    pub accepted: Vec<PathBuf>,
    #[serde(skip)]
    pub mode: Mode,
    /// Whom it runs as, if that is known.
    #[serde(skip)]
    pub user: Option<User>,
    #[serde(skip)]
    pub confinement: Confinement,
    /// The installation that has the usual paths of an observed application.
    #[serde(default)]
    pub installation: Option<PathBuf>,
    /// It is a clone, so the places appear only in its own view. The machine's paths are the original's.
    #[serde(default)]
    is_isolated: bool,
    /// It is mounted while the instance of a clone runs.
    #[serde(default)]
    sealed_tree: Option<SealedTree>,
    /// The application's directory.
    #[serde(default)]
    data: PathBuf,
    /// How a Compose project was read.
    #[serde(skip)]
    pub plan: Option<Box<(Model, Layout)>>,
}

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

/// Fails if the command could not run as the user of `--user`, or could not reach its directory then.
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
    let has_places = !settings.choices.replicate.is_empty() || settings.choices.whole.is_some();
    let data = settings.data();
    match data
        .ancestors()
        .skip(1)
        .find(|above| !has_places && above.exists() && !user.can_search(above))
    {
        Some(closed) => Err(GuardError::Input(format!(
            "the user {name} cannot enter {}, which has its directory; put it into the group of mount.group, or give --replicate",
            closed.display()
        ))),
        None => Ok(user),
    }
}

/// The service that this process is the main process of (`systemd.special(7)`, `cgroups(7)`).
pub fn own_service() -> Option<String> {
    getppid().filter(|parent| parent.is_init())?;
    litefs_py_base::procfs::own_service()
}

impl Payload {
    pub fn of_command(command: Vec<OsString>) -> Self {
        Self {
            kind: Kind::Command(command),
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

    fn new(kind: Kind, places: Vec<Place>, user: Option<User>, settings: &Settings) -> Self {
        let installed = settings
            .installation
            .as_ref()
            .filter(|_| settings.mode.policy().replaces_original && !settings.shares_machine);
        let confinement = match &kind {
            Kind::Command(_) => Confinement::of_command(settings, &places, user.as_ref()),
            Kind::Units(_) => Confinement::of_units(settings, &places, user.as_ref()),
            Kind::Compose(_) => Confinement::Unwanted,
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
            sealed_tree: SealedTree::of(settings),
            data: settings.data(),
            plan: None,
        }
    }

    /// Fails if the instance could not start on this machine. It changes nothing.
    pub async fn resolve(settings: &Settings) -> Result<Self, GuardError> {
        let choices = &settings.choices;
        let has_binds = !choices.replicate.is_empty() || choices.whole.is_some();
        let is_plain = matches!(settings.workload, Workload::Command(_)) && !has_binds;
        if !is_plain && !geteuid().is_root() {
            return Err(GuardError::NotRoot);
        }
        let mut places: Vec<_> = choices.replicate.iter().map(|it| choices.place_of(it)).collect();
        let (kind, user) = match &settings.workload {
            Workload::Command(command) => {
                check_command(command)?;
                (Kind::Command(command.clone()), Some(user_of_command(settings)?))
            }
            Workload::Units { units, is_derived } => {
                units.all().try_for_each(|unit| unit.check(settings.mode.policy().drop_in))?;
                if *is_derived {
                    places.extend(derive_places(units, choices, &settings.mount)?);
                    if places.is_empty() && !settings.mode.policy().may_lack_data {
                        let why = "it does not say where it keeps its data; name that directory with --replicate";
                        return Err(units.main.failure(why.to_owned()));
                    }
                }
                (Kind::Units(units.clone()), units.user())
            }
            Workload::Compose { invocation, original_file } => {
                let (project, model, layout) =
                    Project::resolve(settings, invocation, original_file.as_deref()).await?;
                let mut payload =
                    Self::new(Kind::Compose(Box::new(project)), layout.places(), None, settings);
                payload.accepted.extend(layout.local_targets.iter().cloned());
                payload.plan = Some(Box::new((model, layout)));
                return Ok(payload);
            }
        };
        let mut places = outermost(places);
        if let Some(whole) = &choices.whole {
            places.retain(|one| one.original.as_ref().is_some_and(|it| !it.starts_with(whole)));
            places.push(Place { directory: PathBuf::new(), ..Place::of_host(whole) });
        }
        let originals: Vec<_> = places.iter().filter_map(|one| one.original.as_deref()).collect();
        choices.check(&originals, &settings.mount)?;
        Ok(Self::new(kind, places, user, settings))
    }

    /// Whether it is only processes below the guard, so that there is nothing to install or to clean up.
    pub fn is_plain(&self) -> bool {
        matches!(self.kind, Kind::Command(_)) && self.places.is_empty()
    }

    pub fn project(&self) -> Option<&Project> {
        if let Kind::Compose(project) = &self.kind { Some(project) } else { None }
    }

    /// The project, with how it was read. A payload that comes from its file lacks the second.
    pub fn planned_project(&self) -> Option<(&Project, &(Model, Layout))> {
        self.project().zip(self.plan.as_deref())
    }

    pub fn units(&self) -> Option<&Units> {
        if let Kind::Units(units) = &self.kind { Some(units) } else { None }
    }

    pub fn docker(&self) -> Option<&Docker> {
        self.project().map(|project| &project.docker)
    }

    /// What a project's own files need of each machine.
    pub fn needs_of_files(&self, settings: &Settings) -> Vec<Need> {
        let Some((project, (model, layout))) = self.planned_project() else {
            return Vec::new();
        };
        needs_of(
            model,
            layout,
            &project.directories().collect::<Vec<_>>(),
            settings.address.map(|it| it.ip),
        )
    }

    /// The observation, if the owners of the application's files follow their names.
    pub fn with_owners(&self) -> Option<&Observed> {
        self.mode.observation().filter(|it| !it.users.is_empty() && !self.places.is_empty())
    }

    /// The packages and the settings of a service on this machine, and those that ran last. Blocks.
    pub fn software(&self) -> Option<(Software, Software)> {
        let observed = self
            .mode
            .observation()
            .filter(|_| self.units().is_some() && !self.places.is_empty())?;
        let replicated = self.places.iter().filter_map(|place| place.original.clone());
        let ignored: Vec<_> = replicated.chain(self.accepted.iter().cloned()).collect();
        Some((Software::of_machine(observed, &ignored), Software::recorded(&self.data)))
    }

    /// Rule 125: call this before each start of a service. It fails if its package is too old for the data. Blocks.
    pub fn record_software(&self) -> Result<(), GuardError> {
        let Some((own, last)) = self.software() else { return Ok(()) };
        own.check_versions(&last, &self.data)?;
        own.record(&self.data).map_err(GuardError::system("record the versions of the packages"))
    }

    /// The payload that a guard has installed on this machine since the last boot. Blocks.
    pub fn installed(application: &str) -> io::Result<Option<Self>> {
        match fs::read(guard_directory(application).join(PAYLOAD_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Keeps the application from starting without the grant, and tells the node where its log is. Blocks.
    pub fn install(&self, settings: &Settings) -> io::Result<()> {
        let units = self.units().into_iter().flat_map(Units::all).map(|unit| unit.0.clone());
        let updates =
            self.project().and(self.installation.as_ref()).map(|_| update_unit(&settings.name));
        let log_units: Vec<_> = own_service().into_iter().chain(units).chain(updates).collect();
        if !geteuid().is_root() || (self.is_plain() && log_units.is_empty()) {
            return Ok(());
        }
        let directory = guard_directory(&settings.name);
        DirBuilder::new().recursive(true).mode(0o755).create(&directory)?;
        durable::write_with_mode(&directory, PAYLOAD_FILE, 0o600, &serde_json::to_vec(self)?)?;
        fs::write(directory.join(LOG_UNITS_FILE), log_units.join("\n"))?;
        match &self.kind {
            Kind::Command(_) => Ok(()),
            Kind::Units(units) => units.install(
                &settings.name,
                settings.mode.policy().drop_in,
                self.confinement.writable(),
            ),
            Kind::Compose(project) => project.install(),
        }
    }

    /// Rule 123: sets this machine's own files aside, so that nobody takes them for the live data. Nothing may be running
    /// on them.
    pub async fn take_usual_paths(&self) -> Result<(), GuardError> {
        let Some(installation) = self.installation.clone() else { return Ok(()) };
        let mut places: Vec<_> =
            self.places.iter().filter(|place| place.has_usual_path()).cloned().collect();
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
            if has_packages {
                Units::install_dpkg_hook()?;
            }
            UsualPaths::of(&installation)?.take(&places)
        };
        blocking::run(take).await.map_err(GuardError::system("set this machine's own files aside"))
    }

    /// The usual paths whose parents are the user's own, and not Docker's.
    pub fn own_paths(&self) -> impl Iterator<Item = &Path> {
        let places = self.places.iter().filter(|it| it.has_usual_path() && it.volume.is_none());
        places.filter_map(|place| place.original.as_deref())
    }

    /// Fails if this machine would open private data to all its users. Blocks.
    pub fn check_parents(&self) -> Result<(), GuardError> {
        let Some(observed) = self.mode.adopted() else { return Ok(()) };
        self.own_paths().try_for_each(|path| observed.parents.check_private(path))
    }

    /// Creates the application's directory if it is missing. Blocks.
    pub fn create_directory(&self, data: &Path) -> io::Result<()> {
        // A place often has an open mode, and relies on the directories above it, as Docker's volumes do.
        let mode = if self.places.is_empty() { 0o777 } else { 0o700 };
        data.parent().iter().try_for_each(fs::create_dir_all)?;
        DirBuilder::new().recursive(true).mode(mode).create(data)
    }

    /// Creates the places on the mount, and shows them where the application expects them. Blocks.
    pub fn prepare(&self, data: &Path) -> io::Result<()> {
        self.create_directory(data)?;
        let inner = self.plan.iter().flat_map(|plan| &plan.1.moved).map(|one| &one.place);
        self.places.iter().chain(inner).try_for_each(|place| place.create(data))?;
        // The files of a definition without an observation have no record, even at its first start after an update.
        let has_record = self.with_owners().is_some() && data.join(owners::RECORD_FILE).exists();
        if let Some(units) = self.units().filter(|_| !has_record) {
            for (place, path) in
                self.places.iter().filter_map(|place| Some((place, place.original.as_ref()?)))
            {
                units.give(&data.join(&place.directory), path)?;
            }
        }
        self.with_owners().iter().try_for_each(|observed| owners::adopt(data, observed, &[]))?;
        self.give_to_user(data)?;
        match &self.installation {
            Some(installation) => UsualPaths::of(installation)?.bind(data)?,
            None => self.bound().iter().try_for_each(|place| usual_paths::bind(place, data))?,
        }
        self.confinement
            .writable()
            .iter()
            .try_for_each(|it| it.create_missing(self.user.as_ref()))?;
        match &self.kind {
            Kind::Command(_) => {}
            Kind::Units(_) if self.is_isolated => {}
            Kind::Units(_) => self
                .places
                .iter()
                .filter_map(|place| place.original.as_deref())
                .for_each(create_tmpfiles),
            // The project's whole directory may be among the places.
            Kind::Compose(project) => project.link_override(),
        }
        Ok(())
    }

    /// The user of a command, if that is not the guard's.
    pub(super) fn other_user(&self) -> Option<&User> {
        self.user
            .as_ref()
            .filter(|user| matches!(self.kind, Kind::Command(_)) && !user.is_current())
    }

    /// Gives a command's data to the user of `--user`. Blocks.
    fn give_to_user(&self, data: &Path) -> io::Result<()> {
        let Some(user) = self.other_user() else { return Ok(()) };
        let places = self.places.iter().map(|place| data.join(&place.directory));
        places
            .chain(self.is_plain().then(|| data.to_owned()))
            .try_for_each(|top| owners::give(&top, user.uid, user.gid))
    }

    /// The places that are bound for an application that was not observed. Docker mounts those of a project itself.
    fn bound(&self) -> &[Place] {
        if self.project().is_some() || self.is_isolated { &[] } else { &self.places }
    }

    /// Returns when no process of the instance is left, whether it ran below this process or not. Blocks.
    pub fn kill_with_descendants(&self) {
        kill_descendants();
        self.kill();
    }

    /// Kills all that does not run below the guard, and keeps it from starting again. Then it takes the data away from
    /// the usual paths. Blocks.
    pub fn kill(&self) {
        match &self.kind {
            Kind::Command(_) => {}
            Kind::Units(units) => units.kill(),
            Kind::Compose(project) => project.kill(),
        }
        self.unbind();
        self.sealed_tree.iter().for_each(SealedTree::unmount);
    }

    /// No process of the instance may be left. Blocks.
    fn unbind(&self) {
        match &self.installation {
            Some(installation) => {
                if let Err(error) = UsualPaths::of(installation).and_then(|paths| paths.unbind()) {
                    tracing::warn!("{error}");
                }
            }
            None => self.bound().iter().for_each(usual_paths::unbind),
        }
    }

    /// Blocks.
    pub fn processes(&self) -> Vec<u32> {
        match &self.kind {
            Kind::Command(_) => sample_descendants(),
            Kind::Units(units) => units.processes(),
            Kind::Compose(project) => project.processes(),
        }
    }

    /// The TCP port at which clients reach the application from other machines.
    pub fn port(&self, settings: &Settings) -> Option<u16> {
        let published = self.plan.as_deref().and_then(|(model, _)| model.port());
        // With a floating address, an application that has no --listen has to listen on all addresses.
        let direct = settings.to.first().filter(|_| settings.address.is_some());
        settings.listen.first().or(direct).map(std::net::SocketAddr::port).or(published)
    }

    /// A service that is stopped during its start may hang, so it gets its unit's time only if it `was_ready`.
    pub fn stop_timeout(&self, settings: &Settings, was_ready: bool) -> Duration {
        let of_units =
            self.mode.observation().filter(|_| was_ready).map_or(0, |it| it.deactivation_seconds);
        let own = self.project().map_or(Duration::from_secs(of_units), |it| it.stop_timeout);
        settings.stop_timeout.max(own)
    }

    /// What systemd, Docker and the kernel say about the instance.
    pub async fn condition(&self, inquiry: Inquiry) -> Condition {
        match &self.kind {
            Kind::Command(_) => Condition::Up,
            Kind::Compose(project) => project.condition(self.mode.observation(), inquiry).await,
            Kind::Units(units) => {
                let units = units.clone();
                let mode = self.mode.clone();
                match blocking::run(move || units.condition(mode.observation(), inquiry)).await {
                    Ok(condition) => condition,
                    Err(error) => Condition::Unknown(error.to_string()),
                }
            }
        }
    }
}
