//! What a guard runs, with all that it has found out about it on this machine.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Access, access};
use rustix::process::{geteuid, getppid};
use serde::{Deserialize, Serialize};

use super::binds;
use super::compose::{Layout, Model, Project};
use super::error::GuardError;
use super::health::Condition;
use super::places::{Place, outermost};
use super::processes::descendants;
use super::settings::{Settings, Workload};
use super::systemd::{Units, create_tmpfiles, derive_places};
use litefs_py_base::applications::{GUARDS_DIRECTORY, LOG_UNITS_FILE};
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
    /// How a Compose project was read.
    #[serde(skip)]
    pub plan: Option<Box<(Model, Layout)>>,
}

pub fn guard_directory(application: &str) -> PathBuf {
    Path::new(GUARDS_DIRECTORY).join(application)
}

/// Looks for a program as `execvp(3)` does.
fn is_installed(program: &OsStr) -> bool {
    let is_executable = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    if program.as_encoded_bytes().contains(&b'/') {
        return is_executable(program.as_ref());
    }
    let search = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    std::env::split_paths(&search).any(|directory| is_executable(&directory.join(program)))
}

fn check_command(command: &[OsString]) -> Result<(), GuardError> {
    let program = command.first().cloned().unwrap_or_default();
    let is_docker = ["docker", "docker-compose"].iter().any(|it| Path::new(&program).ends_with(it));
    if is_docker && command.iter().any(|word| ["up", "run", "start"].iter().any(|it| word == it)) {
        let why = "a container outlives the command docker, so it would run twice; use --compose";
        return Err(GuardError::Input(why.to_owned()));
    }
    let missing = || GuardError::NoCommand(program.to_string_lossy().into_owned());
    is_installed(&program).then_some(()).ok_or_else(missing)
}

/// The service that this process is the main process of (`systemd.special(7)`, `cgroups(7)`).
fn own_service() -> Option<String> {
    getppid().filter(|parent| parent.is_init())?;
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let mut names = groups.lines().filter_map(|line| line.rsplit('/').next());
    names.find(|name| name.ends_with(".service")).map(str::to_owned)
}

impl Payload {
    pub fn of_command(command: Vec<OsString>) -> Self {
        Self { kind: Kind::Command(command), places: Vec::new(), accepted: Vec::new(), plan: None }
    }

    /// Fails if the instance could not start on this machine. It changes nothing.
    pub async fn resolve(settings: &Settings) -> Result<Self, GuardError> {
        let (choices, mut accepted) = (&settings.choices, settings.choices.local.clone());
        let has_binds = !choices.replicate.is_empty() || choices.whole.is_some();
        let is_plain = matches!(settings.workload, Workload::Command(_)) && !has_binds;
        if !is_plain && !geteuid().is_root() {
            return Err(GuardError::NotRoot);
        }
        let mut places: Vec<_> = choices.replicate.iter().map(|it| Place::of_host(it)).collect();
        let kind = match &settings.workload {
            Workload::Command(command) => {
                check_command(command).map(|()| Kind::Command(command.clone()))?
            }
            Workload::Units { units, is_derived } => {
                units.all().try_for_each(|unit| unit.check(settings.is_defined))?;
                if *is_derived {
                    places.extend(derive_places(units, choices, &settings.mount)?);
                }
                Kind::Units(units.clone())
            }
            Workload::Compose { files, original_file } => {
                let (project, model, layout) =
                    Project::resolve(settings, files, original_file.as_deref()).await?;
                accepted.extend(layout.local_targets.iter().cloned());
                let (kind, places) = (Kind::Compose(Box::new(project)), layout.places());
                return Ok(Self { kind, places, accepted, plan: Some(Box::new((model, layout))) });
            }
        };
        let mut places = outermost(places);
        if let Some(whole) = &choices.whole {
            places.retain(|one| one.original.as_ref().is_some_and(|it| !it.starts_with(whole)));
            places.push(Place { directory: PathBuf::new(), ..Place::of_host(whole) });
        }
        let originals: Vec<_> = places.iter().filter_map(|one| one.original.as_deref()).collect();
        choices.check(&originals, &settings.mount)?;
        Ok(Self { kind, places, accepted, plan: None })
    }

    /// Whether it is only processes below the guard, so that there is nothing to install or to clean up.
    pub fn is_plain(&self) -> bool {
        matches!(self.kind, Kind::Command(_)) && self.places.is_empty()
    }

    pub fn project(&self) -> Option<&Project> {
        if let Kind::Compose(project) = &self.kind { Some(project) } else { None }
    }

    pub fn units(&self) -> Option<&Units> {
        if let Kind::Units(units) = &self.kind { Some(units) } else { None }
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
        let log_units: Vec<_> = own_service().into_iter().chain(units).collect();
        if !geteuid().is_root() || (self.is_plain() && log_units.is_empty()) {
            return Ok(());
        }
        let directory = guard_directory(&settings.name);
        DirBuilder::new().recursive(true).mode(0o755).create(&directory)?;
        durable::write_with_mode(&directory, PAYLOAD_FILE, 0o600, &serde_json::to_vec(self)?)?;
        fs::write(directory.join(LOG_UNITS_FILE), log_units.join("\n"))?;
        match &self.kind {
            Kind::Command(_) => Ok(()),
            Kind::Units(units) => units.install(&settings.name, settings.is_defined),
            Kind::Compose(project) => project.install(),
        }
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
        for place in self.bound() {
            let guarded = self.units().zip(place.original.as_deref());
            let directory = data.join(&place.directory);
            guarded.iter().try_for_each(|(units, path)| units.give(&directory, path))?;
            binds::bind(place, data)?;
            if let Some((_, path)) = guarded {
                create_tmpfiles(path);
            }
        }
        Ok(())
    }

    /// Docker mounts the places of a project itself.
    fn bound(&self) -> &[Place] {
        if self.project().is_some() { &[] } else { &self.places }
    }

    /// Kills all that does not run below the guard, and keeps it from starting again. Blocks.
    pub fn kill(&self) {
        match &self.kind {
            Kind::Command(_) => {}
            Kind::Units(units) => units.kill(),
            Kind::Compose(project) => project.kill(),
        }
    }

    /// Shows the machine's own directories again. No process of the instance may be left. Blocks.
    pub fn unbind(&self) {
        self.bound().iter().for_each(binds::unbind);
    }

    /// Blocks.
    pub fn processes(&self) -> Vec<u32> {
        match &self.kind {
            Kind::Command(_) => descendants(),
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

    pub fn stop_timeout(&self, settings: &Settings) -> Duration {
        settings.stop_timeout.max(self.project().map_or(Duration::ZERO, |it| it.stop_timeout))
    }

    /// What systemd or Docker says about the instance.
    pub async fn condition(&self, is_starting: bool, is_probed: bool) -> Condition {
        match &self.kind {
            Kind::Command(_) => Condition::Up,
            Kind::Compose(project) => project.condition(is_starting, is_probed).await,
            Kind::Units(units) => {
                let units = units.clone();
                let state = tokio::task::spawn_blocking(move || units.main_state()).await;
                let state = state.unwrap_or_else(|error| Err(error.into()));
                state.map_or_else(|error| Condition::Unknown(error.to_string()), |it| it.condition)
            }
        }
    }
}
