//! Plans how the cluster takes over an application that runs on this machine (`app add`, an *addition*), or how it
//! changes one that it runs already (`app update`). The application is a command, some systemd units, or a Docker
//! Compose *project*.
//!
//! Say Gitea runs here as a systemd service, with its data in `/var/lib/gitea`. That directory is to be kept on the
//! replicated mount, as `/litefs/gitea/host/var/lib/gitea`. Such a directory or file is a *place*. The result is a
//! *definition*, the stored description from which the *guard*, the supervisor on each machine, runs the application.
//!
//! [`Adoption::plan`] inspects the application and checks all that it can, without changing anything, and
//! [`Adoption::fill_in`] puts the results into the definition. The submodules add the other methods: [`places`] decides
//! what has to be copied, [`project`] handles a project's files and images, [`summary`] describes the plan to the user,
//! and [`takeover`] copies the data and stops the application.

mod places;
mod project;
mod summary;
mod takeover;

use std::path::PathBuf;
use std::time::Duration;

use super::observation::Inspection;
use super::original::Original;
use super::{CodeFingerprint, Definition, ProjectBundle};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::health::first_accepting;
use litefs_py_guard::mode::Mode;
use litefs_py_guard::needs::{self, Need};
use litefs_py_guard::parents::Parents;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::Place;
use litefs_py_guard::settings::{Settings, Workload};
use litefs_py_guard::sharing;
use litefs_py_guard::tree::TreeSize;

/// Upper limits for the start and stop timeouts that are taken from a systemd unit. A unit may allow any time. But a
/// machine on which the start hangs has to give up, and systemd kills the guard itself if its stop takes 10 minutes.
const START_TIMEOUT_MAX: Duration = Duration::from_mins(15);
const STOP_TIMEOUT_MAX: Duration = Duration::from_mins(5);

/// What a place contains when the new definition first runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialContent {
    /// The previous definition has replicated the place already.
    OnTheMount,
    /// This machine has no files for the place.
    Empty,
    /// The place gets a copy of this machine's data, which has this many files and bytes.
    Copy(TreeSize),
}

/// The options of the command that are not stored in the definition.
#[derive(Debug, Clone, Copy, Default)]
pub struct AdoptionOptions {
    /// The images go through the mount, even if the other machines could pull them.
    pub copies_images: bool,
    /// The update takes its images from the containers that the user has started, as an addition does, and not from the
    /// names in the Compose file.
    pub uses_container_images: bool,
    /// The user has given `--force`. The update may then bring older images, the recorded ports are forgotten, and the
    /// owners and modes of the directories above the places are read anew.
    pub is_forced: bool,
}

/// The plan for running an application under a new definition: what is replicated, what has to be copied, and what each
/// machine needs.
pub struct Adoption {
    /// What the user has asked for, completed by the inspection.
    settings: Settings,
    /// The application itself: the command, units or project that the settings name, with its places.
    payload: Payload,
    /// Its processes and containers on this machine, and the `stored_facts` (ports, users) that go into the definition.
    inspection: Inspection,
    /// How the application ran before an addition. It is `None` for an update.
    original: Option<Original>,
    /// The total size of the large SQLite databases that are copied.
    database_bytes: u64,
    /// The size of the files in containers' writable layers, which can be copied only after the stop.
    container_layer_bytes: u64,
    pub places: Vec<(Place, InitialContent)>,
    /// The absolute paths on the mount of the previous definition's places that the new one lacks.
    pub dropped: Vec<PathBuf>,
    /// The files and images that go into the definition, if the application is a Compose project.
    pub bundle: Option<ProjectBundle>,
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
        if let Some(previous) = previous {
            refuse_clone(previous)?;
            inherit_settings(&mut settings, previous);
        }
        let is_addition = previous.is_none();

        // Find the paths to replicate, and add them to the settings.
        let previous_facts = previous.and_then(|previous| previous.observed.as_ref());
        let mut inspection =
            Inspection::find_paths(&mut settings, previous_facts, is_addition).await?;
        if adoption_options.is_forced {
            inspection.stored_facts.parents = Parents::default();
        }

        // Resolve the settings as a guard would, which turns those paths into places. That takes the facts found so far.
        // The definition gets those of `inspection`, which the following steps complete.
        settings.mode = Mode::Adopted(Box::new(inspection.stored_facts.clone()));
        let payload = Payload::resolve(&settings).await?;
        inspection.inspect_places(&settings, &payload).await?;

        let original = if is_addition {
            Some(Original::record(&payload, &inspection.containers).await?)
        } else {
            None
        };
        let mut adoption = Self {
            settings,
            payload,
            inspection,
            original,
            database_bytes: 0,
            container_layer_bytes: 0,
            places: Vec::new(),
            dropped: Vec::new(),
            bundle: None,
        };

        // Decide what has to be copied, and check that the cluster can run the result.
        adoption.plan_places(previous.map_or(&[], |previous| &previous.places)).await?;
        if adoption.settings.every_machine {
            // A database server such as PostgreSQL cannot run on several machines with the same files.
            sharing::check_servers(&adoption.settings, &adoption.payload)?;
        }
        if adoption_options.is_forced {
            adoption.forget_recorded_ports();
        }
        match &adoption.settings.workload {
            Workload::Compose { .. } => adoption.plan_project(previous, adoption_options).await?,
            Workload::Units { .. } => adoption.report_service_without_data()?,
            Workload::Command(_) => adoption.check_command_is_stopped().await?,
        }
        let mut checkable_needs = adoption.needs();
        checkable_needs.retain(|need| adoption.can_check_now(need));
        needs::ensure_met(checkable_needs, adoption.payload.docker()).await?;
        adoption.check_room()?;
        Ok(adoption)
    }

    fn is_addition(&self) -> bool {
        self.original.is_some()
    }

    /// Lets the new version listen on other ports than the recorded ones, which then need not be free either.
    fn forget_recorded_ports(&mut self) {
        self.inspection.stored_facts.ports.clear();
        self.inspection.stored_facts.needs.retain(|need| !matches!(need, Need::FreePort(_)));
    }

    /// Handles the addition of a systemd service whose data were searched for, but not found. That is an error if the
    /// service is stopped, and otherwise adds a note for the user.
    fn report_service_without_data(&mut self) -> Result<(), GuardError> {
        let Workload::Units { units, is_derived: has_searched } = &self.settings.workload else {
            return Ok(());
        };
        if *has_searched && self.places.is_empty() && self.is_addition() {
            if self.inspection.pids.is_empty() {
                let why = "it is not running, and does not say where it keeps its data; start it, or name that with --replicate";
                return Err(units.main.failure(why.to_owned()));
            }
            self.inspection.notes.push(
                "it has no data that can be seen; if it has some, name that with --replicate"
                    .into(),
            );
        }
        Ok(())
    }

    /// Fails an addition if something listens on the command's `--to` addresses. The user has to stop that first.
    async fn check_command_is_stopped(&self) -> Result<(), GuardError> {
        match first_accepting(&self.settings.app_addresses).await {
            Some(address) if self.is_addition() => Err(GuardError::TargetInUse(address)),
            _ => Ok(()),
        }
    }

    /// Whether planning can verify that this machine meets a need, which is something that each machine has to have.
    fn can_check_now(&self, need: &Need) -> bool {
        let will_be_created = |network: &String| {
            self.inspection.stored_facts.needs.iter().any(
                |other| matches!(other, Need::Network { name, creation: Some(_) } if name == network),
            )
        };
        match need {
            // A missing Docker network is created only once the user has agreed to the plan.
            Need::Network { name, .. } => !will_be_created(name),
            // The ports can be expected to be free only for a new application that does not run yet.
            Need::FreePort(_) => self.is_addition() && self.inspection.pids.is_empty(),
            _ => true,
        }
    }

    /// What each machine has to have, such as users, free ports, devices and Docker networks.
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = self.payload.needs_of_compose_files(&self.settings);
        needs::merge(&mut needs, &self.inspection.stored_facts.needs);
        needs
    }

    /// Writes all that was derived on this machine into `definition`. [`Self::store_project`] adds a project's archives.
    pub fn fill_in(&self, definition: &mut Definition) {
        definition.places =
            self.places.iter().map(|(place, _)| place.path_on_mount.clone()).collect();
        let options = &mut definition.options;
        options.data = Some(self.settings.app_directory());
        options.user.clone_from(&self.settings.user);
        // Other machines do not derive the places of units or of a command again, so `--replicate` has to name them all.
        // Those of a project follow from its Compose file.
        if self.payload.project().is_some() {
            options.replicate.clone_from(&self.settings.path_choices.replicate);
        } else {
            options.replicate =
                self.places.iter().filter_map(|(place, _)| place.usual_path.clone()).collect();
        }
        let mut facts = self.inspection.stored_facts.clone();
        if let Some(units) = self.payload.units() {
            options.unit = units.all().cloned().collect();
            facts.activation_seconds = inherited_seconds(
                options.start_timeout,
                units.own_timeout("TimeoutStartUSec"),
                START_TIMEOUT_MAX,
            );
            facts.deactivation_seconds = inherited_seconds(
                options.stop_timeout,
                units.own_timeout("TimeoutStopUSec"),
                STOP_TIMEOUT_MAX,
            );
        }
        definition.observed = Some(facts);
        definition.code_fingerprint = Some(self.code_fingerprint());
    }

    /// Hashes the programs and checkouts that the application runs on this machine, and that the definition does not
    /// contain.
    pub fn code_fingerprint(&self) -> CodeFingerprint {
        CodeFingerprint::read(&self.settings, &self.payload)
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }
}

/// Fails if this is the definition of a clone, the test copy that `app clone` makes.
fn refuse_clone(definition: &Definition) -> Result<(), GuardError> {
    let Some(origin) = &definition.origin else { return Ok(()) };
    Err(GuardError::Usage(format!(
        "a clone cannot be updated; remove it, and clone {} again, with --image or another command",
        origin.name
    )))
}

/// Lets an update inherit which places are single files, and the user of a command.
fn inherit_settings(settings: &mut Settings, previous: &Definition) {
    let single_files = previous.observed.iter().flat_map(|facts| facts.files.clone());
    settings.path_choices.files.extend(single_files);
    if matches!(settings.workload, Workload::Command(_)) && settings.user.is_none() {
        settings.user.clone_from(&previous.options.user);
    }
}

/// The start or stop timeout that an application inherits from its systemd unit, as a definition stores it: in seconds,
/// with 0 for none. It inherits none if the user has `given` one.
fn inherited_seconds(given: Option<Duration>, of_unit: Option<Duration>, max: Duration) -> u64 {
    match (given, of_unit) {
        (None, Some(of_unit)) => of_unit.min(max).as_secs(),
        _ => 0,
    }
}
