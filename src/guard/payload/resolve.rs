//! Builds the [`Payload`] of an application (its command, systemd units or Compose project) from the user's settings.
//!
//! The payload is what the *guard*, the application's supervisor on this machine, starts and stops.
//! [`Payload::resolve`] checks that the application exists here, and finds its *places*. A place is a directory or file
//! that is kept in the *application's directory* on the replicated mount (at its `path_on_mount`), and is bind-mounted
//! where the application expects it (at its `usual_path`, such as `/var/lib/app`). Three options decide on them:
//!
//! - `--replicate PATH` makes that path a place.
//! - `--data DIRECTORY` names the application's directory, and is no place itself. Without it, systemd units also get
//!   the places that their own settings name, such as `StateDirectory=` (`is_derived`).
//! - `--data-at PATH` shows that whole directory at one path, as a single place.
//!
//! The places of a Compose project are its replicated volumes instead.
//!
//! `settings.mode` says whether the application was started by hand, added with `app add`, or is a *clone*, a separate
//! copy of another application. Its `policy()` has the choices that follow from that.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use super::{Payload, PayloadKind};
use crate::accounts::User;
use crate::compose::Project;
use crate::confinement::Confinement;
use crate::error::GuardError;
use crate::isolation::SealedTree;
use crate::places::{Place, outermost};
use crate::settings::{Settings, Workload};
use crate::systemd::derive_places;
use crate::tool::is_installed;

impl Payload {
    /// Examines the application on this machine, and changes nothing. Fails if it could not start here.
    pub async fn resolve(settings: &Settings) -> Result<Self, GuardError> {
        let choices = &settings.path_choices;
        // Bind mounts, units and Compose projects all need root.
        let needs_root =
            names_places(settings) || !matches!(settings.workload, Workload::Command(_));
        if needs_root && !geteuid().is_root() {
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
                // Each unit must be installed here. The guard controls it through a systemd drop-in, and `drop_in` says
                // whether that survives a reboot. If not, a unit that starts at boot is refused: it would be unguarded.
                units.all().try_for_each(|unit| unit.check(settings.mode.policy().drop_in))?;
                // The units' own settings, such as `StateDirectory=`, name places too, unless `--data` was given.
                if *is_derived {
                    places.extend(derive_places(units, choices, &settings.mount)?);
                    if places.is_empty() && !settings.mode.policy().may_lack_data {
                        let why = "it does not say where it keeps its data; name that directory with --replicate";
                        return Err(units.main.failure(why.to_owned()));
                    }
                }
                (PayloadKind::Units(units.clone()), units.main_user())
            }
            Workload::Compose { invocation, original_file } => {
                // `model` is the project as Compose understands it, and `layout` says where its volumes are kept. Those
                // are its places, so the steps after this `match` do not apply.
                let (project, model, layout) =
                    Project::resolve(settings, invocation, original_file.as_deref()).await?;
                let mut payload = Self::new(
                    PayloadKind::Compose(Box::new(project)),
                    layout.places(),
                    None,
                    settings,
                );
                // The volumes of `--local` are not replicated. These are their mount points inside the containers.
                payload.local_paths.extend(layout.local_targets.iter().cloned());
                payload.compose_layout = Some(Box::new((model, layout)));
                return Ok(payload);
            }
        };
        // A place within another one needs no mount of its own.
        let mut places = outermost(places);
        // `--data-at` shows the application's whole directory at one path, which replaces the places below that path.
        if let Some(whole) = &choices.data_at {
            // Only a Docker volume can lack a usual path, so each place here has one.
            places.retain(|place| {
                place.usual_path.as_ref().is_some_and(|path| !path.starts_with(whole))
            });
            // The empty path is the application's directory itself.
            places.push(Place { path_on_mount: PathBuf::new(), ..Place::from_host_path(whole) });
        }
        let paths: Vec<_> = places.iter().filter_map(|place| place.usual_path.as_deref()).collect();
        choices.check(&paths, &settings.mount)?;
        Ok(Self::new(kind, places, user, settings))
    }

    /// Builds a payload without a Compose layout, and derives its other fields from the settings.
    fn new(kind: PayloadKind, places: Vec<Place>, user: Option<User>, settings: &Settings) -> Self {
        // The confinement limits the paths to which the application can write.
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
            local_paths: settings.path_choices.local.clone(),
            mode: settings.mode.clone(),
            takeover_directory: takeover_directory(settings),
            is_clone: settings.mode.is_clone(),
            // A cloned service or project runs on this read-only copy of the machine's files.
            sealed_tree: SealedTree::from_settings(settings),
            data: settings.app_directory(),
            compose_layout: None,
        }
    }
}

/// Whether the user has named paths to bind-mount.
fn names_places(settings: &Settings) -> bool {
    !settings.path_choices.replicate.is_empty() || settings.path_choices.data_at.is_some()
}

/// An application that `litefs-py app add` has taken over owns its usual paths on this machine, even while it runs
/// elsewhere. This returns the local directory with the list of those paths. It is `None` for other applications, and
/// in a `litefs-py dev` cluster, whose nodes share one machine and its paths.
fn takeover_directory(settings: &Settings) -> Option<PathBuf> {
    if !settings.mode.policy().replaces_original || settings.shares_machine {
        return None;
    }
    settings.installation.as_ref().map(|installed| installed.directory.clone())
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
    if names_places(settings) {
        return Ok(user);
    }
    let data = settings.app_directory();
    match data.ancestors().skip(1).find(|parent| parent.exists() && !user.can_search(parent)) {
        Some(forbidden) => Err(GuardError::Input(format!(
            "the user {name} cannot enter {}, which has its directory; put it into the group of mount.group, or give --replicate",
            forbidden.display()
        ))),
        None => Ok(user),
    }
}
