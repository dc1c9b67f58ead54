//! Plans how the cluster takes over an application that runs on this machine (`app add`, an *addition*), or how it
//! changes one that it runs already (`app update`). The application is a command, some systemd units, or a Docker
//! Compose *project*.
//!
//! Say Gitea runs here as a systemd service, with its data in `/var/lib/gitea`. That directory is to be kept on the
//! replicated mount, as `/litefs/gitea/host/var/lib/gitea`. Such a directory or file is a *place*. The result is a
//! *definition*, the stored description from which the *guard*, the supervisor on each machine, runs the application.
//!
//! [`Adoption::plan`] inspects the application and checks all that it can, without changing anything.
//! [`Adoption::fill_in`] and [`Adoption::store_project`] then put the results into the definition. The submodules add
//! the other methods: [`places`] decides what has to be copied, [`summary`] describes the plan to the user, and
//! [`takeover`] copies the data and stops the application.

mod places;
mod summary;
mod takeover;

use std::path::PathBuf;
use std::time::Duration;

use super::host_resources::HostResources;
use super::observation::Observation;
use super::original::Original;
use super::{CodeFingerprint, Definition, Installation, ProjectBundle, Store};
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
const ACTIVATION_TIME_MAX: Duration = Duration::from_mins(15);
const DEACTIVATION_TIME_MAX: Duration = Duration::from_mins(5);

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
    settings: Settings,
    /// The command, units or project that the settings resolve to on this machine, with its places.
    payload: Payload,
    /// What the inspection has found: processes, containers, ports, users. Its part `observed` goes into the definition.
    observation: Observation,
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
        // A clone, the test copy that `app clone` makes, has the application that it was made from as its `origin`.
        if let Some(origin) = previous.and_then(|previous| previous.origin.as_ref()) {
            return Err(GuardError::Usage(format!(
                "a clone cannot be updated; remove it, and clone {} again, with --image or another command",
                origin.name
            )));
        }
        let is_addition = previous.is_none();

        // An update inherits which places are single files, and the user of a command.
        let previously_observed = previous.and_then(|previous| previous.observed.as_ref());
        settings
            .path_choices
            .files
            .extend(previously_observed.iter().flat_map(|observed| observed.files.clone()));
        if matches!(settings.workload, Workload::Command(_)) && settings.user.is_none() {
            settings.user = previous.and_then(|previous| previous.options.user.clone());
        }

        // Inspect the application. The first half adds paths to replicate to the settings, from which the places are
        // resolved. The second half needs those places.
        let mut observation =
            Observation::begin(&mut settings, previously_observed, is_addition).await?;
        if adoption_options.is_forced {
            // Forget the recorded owners and modes of the directories above the places, so that they are read anew.
            observation.observed.parents = Parents::default();
        }
        settings.mode = Mode::Adopted(Box::new(observation.observed.clone()));
        let payload = Payload::resolve(&settings).await?;
        observation.complete(&settings, &payload).await?;
        let original = if is_addition {
            Some(Original::record(&payload, &observation.containers).await?)
        } else {
            None
        };
        let mut adoption = Self {
            settings,
            payload,
            observation,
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
            Workload::Units { .. } => adoption.check_service_has_data()?,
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
        self.observation.observed.ports.clear();
        self.observation.observed.needs.retain(|need| !need.is_used_by_instance());
    }

    /// Chooses the files and the images of a Compose project, and checks them.
    async fn plan_project(
        &mut self,
        previous: Option<&Definition>,
        adoption_options: AdoptionOptions,
    ) -> Result<(), GuardError> {
        let Some((project, model_and_layout)) = self.payload.planned_project() else {
            return Ok(());
        };
        let uses_container_images = self.is_addition() || adoption_options.uses_container_images;
        let containers = &self.observation.containers;
        if uses_container_images {
            // The running containers have to be what the Compose files describe.
            let (model, layout) = model_and_layout;
            containers.check_matches_files(&project.docker, model, layout).await?;
        }
        let previous_project = previous.and_then(|previous| previous.project.as_ref());
        let mut bundle = ProjectBundle::plan(
            &project.docker,
            model_and_layout,
            &self.settings.path_choices,
            uses_container_images.then_some(containers),
            previous_project,
            adoption_options.copies_images,
        )
        .await?;
        if let Workload::Compose { invocation, .. } = &self.settings.workload {
            bundle.store_invocation_as_given(invocation);
        }
        bundle.check_readable(&self.settings.name).await?;
        if !self.is_addition() && !adoption_options.is_forced {
            bundle.check_no_older_image(&self.settings.data())?;
        }
        let observed = &mut self.observation.observed;
        if !uses_container_images {
            bundle.drop_unpublished_ports(&mut observed.ports, previous_project);
        }
        // The "frozen" files are those that the containers only read, and that are stored in the definition.
        observed.frozen.clone_from(bundle.frozen());
        self.bundle = Some(bundle);
        Ok(())
    }

    /// Handles an addition of systemd units whose places were to be derived from them, but for which none was found.
    /// That is an error if the service is stopped, and otherwise a note for the user.
    fn check_service_has_data(&mut self) -> Result<(), GuardError> {
        let Workload::Units { units, is_derived } = &self.settings.workload else { return Ok(()) };
        if *is_derived && self.places.is_empty() && self.is_addition() {
            if self.observation.pids.is_empty() {
                let why = "it is not running, and does not say where it keeps its data; start it, or name that with --replicate";
                return Err(units.main.failure(why.to_owned()));
            }
            self.observation.notes.push(
                "it has no data that can be seen; if it has some, name that with --replicate"
                    .into(),
            );
        }
        Ok(())
    }

    /// Fails an addition if something listens on the command's `--to` addresses. The user has to stop that first.
    async fn check_command_is_stopped(&self) -> Result<(), GuardError> {
        match first_accepting(&self.settings.to).await {
            Some(address) if self.is_addition() => Err(GuardError::TargetInUse(address)),
            _ => Ok(()),
        }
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
            Need::FreePort(_) => self.is_addition() && self.observation.pids.is_empty(),
            _ => true,
        }
    }

    /// What each machine has to have, such as users, free ports, devices and Docker networks.
    pub fn needs(&self) -> Vec<Need> {
        let mut needs = self.payload.needs_of_compose_files(&self.settings);
        needs::merge(&mut needs, &self.observation.observed.needs);
        needs
    }

    /// Writes all that was derived on this machine into `definition`. [`Self::store_project`] adds a project's archives.
    pub fn fill_in(&self, definition: &mut Definition) {
        definition.places =
            self.places.iter().map(|(place, _)| place.path_on_mount.clone()).collect();
        let options = &mut definition.options;
        options.data = Some(self.settings.data());
        options.user.clone_from(&self.settings.user);
        // Other machines do not derive the places of units or of a command again, so `--replicate` has to name them all.
        // Those of a project follow from its Compose file.
        if self.payload.project().is_some() {
            options.replicate.clone_from(&self.settings.path_choices.replicate);
        } else {
            options.replicate =
                self.places.iter().filter_map(|(place, _)| place.usual_path.clone()).collect();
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
        definition.code_fingerprint = Some(self.code());
    }

    /// Hashes the programs and checkouts that the application runs on this machine, and that the definition does not
    /// contain.
    pub fn code(&self) -> CodeFingerprint {
        CodeFingerprint::read(&self.settings, &self.payload)
    }

    /// The ports, names and paths that the application occupies on each machine. `definition` has to be
    /// [filled in](Self::fill_in) already.
    pub fn host_resources(&self, definition: &Definition) -> HostResources {
        let project = self
            .payload
            .compose_layout
            .as_deref()
            .map(|(model, _)| (&model.config, model.directory()));
        definition.host_resources_with(project)
    }

    /// Writes the archives of a project to the mount, and completes its definition.
    pub fn store_project(
        &self,
        store: &Store,
        definition: &mut Definition,
    ) -> Result<(), GuardError> {
        let installation = Installation::new(&self.settings.name);
        let Some(bundle) = &self.bundle else { return Ok(()) };
        bundle.write_to(store, &installation, definition)
    }

    pub fn settings(&self) -> &Settings {
        &self.settings
    }
}
