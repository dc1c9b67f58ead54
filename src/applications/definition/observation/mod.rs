//! Inspects an application on this machine through `/proc`, systemd and Docker, to learn what other machines need to
//! run it.
//!
//! `app add` and `app update` use it while they plan, and it changes nothing on the machine. The application is a
//! command, some systemd units (a *service*), or a Docker Compose *project*.
//!
//! 1. [`Inspection::find_paths`] finds its processes and containers. It proposes the *places*, the directories and files
//!    that will be kept on the replicated mount, by adding them to the user's `--replicate` in `settings.path_choices`.
//! 2. The caller resolves the settings to a [`Payload`], which is the application with its final places.
//! 3. [`Inspection::inspect_places`] records the users, ports, packages and programs, and enforces the rule below.
//!
//! The resulting `stored_facts` go into the application's stored *definition*. The *guard*, which supervises the
//! application on each machine, checks its machine against them before it offers to take over.
//! This file has the steps that all kinds share. [`machine`] and [`programs`] add those for a command and a service,
//! [`service`] those for a service alone, and [`project`] those for a project.
//!
//! # Rules
//!
//! - **All data are accounted for.** Each path at which the application has files has to be *decided*: either it is
//!   replicated (`--replicate`), or it is *local* (`--local`), which means that each machine has its own. Otherwise the
//!   plan is refused, so no planned move leaves known data behind. Afterwards the guard *confines* a service or a
//!   command: it can write only to the mount, to the decided paths, and to the directories for temporary files, logs,
//!   caches and outgoing mail. Without this, the uploads could be in `/srv`, the cluster would report `safe`, and a
//!   failover would leave all of them behind.

mod layers;
mod machine;
mod programs;
mod project;
mod service;

use self::layers::ContainerLayers;
use self::machine::owner_of_data;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litefs_py_guard::compose::ProjectContainers;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::observation::{Observed, Process};
use litefs_py_guard::parents::Parents;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::settings::{Settings, Workload};

/// All that has been learnt about an application on this machine.
#[derive(Default)]
pub(super) struct Inspection {
    /// The part that is stored in the definition. For an update, it begins as that of the present definition.
    pub stored_facts: Observed,
    /// The processes that the application has on this machine now.
    pub pids: Vec<u32>,
    /// The paths that a service or a command writes and that stay local, beyond those that the user has named.
    pub local_paths: BTreeSet<PathBuf>,
    /// What the user has given to `--replicate`, without the paths that [`Self::find_paths`] has added.
    replicated_by_user: Vec<PathBuf>,
    /// Whether this is an addition, and not an update.
    is_addition: bool,
    /// Remarks for the user.
    pub notes: Vec<String>,
    /// The details of `pids`, such as the files that they write. They are read only for a service.
    processes: Vec<Process>,

    // The remaining fields are used only for a project.
    /// Its containers, including stopped ones.
    pub containers: ProjectContainers,
    /// What they have written outside their volumes.
    pub layers: ContainerLayers,
    /// The paths that stay in the containers' writable layers, as text for the user that also names the service.
    pub local_in_containers: BTreeSet<String>,
    /// The paths in the containers that are replicated or local.
    pub decided_container_paths: Vec<PathBuf>,
}

impl Inspection {
    /// Finds the application's processes and containers, and completes `settings` with its user, its units and the
    /// paths to replicate. For an update, `previous` are the facts in the present definition, if that has any.
    pub async fn find_paths(
        settings: &mut Settings,
        previous: Option<&Observed>,
        is_addition: bool,
    ) -> Result<Self, GuardError> {
        let mut inspection = Self {
            stored_facts: previous.cloned().unwrap_or_default(),
            replicated_by_user: settings.path_choices.replicate.clone(),
            is_addition,
            ..Self::default()
        };
        match &mut settings.workload {
            Workload::Command(_) if is_addition && settings.user.is_none() => {
                settings.user = owner_of_data(settings)?;
            }
            Workload::Command(_) => {}
            Workload::Units { units, is_derived: derives_places } => {
                inspection.find_units(units)?;
                // An update proposes no places on a machine where the service does not run, because the files that its
                // packages have made there would look like data.
                if *derives_places && (is_addition || !inspection.pids.is_empty()) {
                    let proposed = service::collect_path_evidence(units, &inspection.processes)
                        .propose(&settings.path_choices, &settings.mount);
                    settings.path_choices.replicate.extend(proposed);
                }
            }
            Workload::Compose { invocation, .. } => {
                inspection.find_containers(invocation, &mut settings.path_choices).await?;
            }
        }
        Ok(inspection)
    }

    /// Records the rest, once the places are known. Fails if the application has data that would be left behind.
    pub async fn inspect_places(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        // A place's usual path is where the application expects it, such as `/var/lib/gitea`.
        let single_files = payload.places.iter().filter(|place| place.is_file);
        self.stored_facts.files =
            single_files.filter_map(|place| place.usual_path.clone()).collect();
        if let Some(units) = payload.units() {
            self.observe_units(units, settings, &payload.places);
        }
        self.observe_programs(settings, payload);

        // Record the owners and modes of the directories above the places, and of the user's project directory, so that
        // other machines can create them. The user's directory is the last of `directories()`.
        // Only a Compose project has such a directory, so `project_directory` also tells the kinds apart below.
        let project_directory = payload.project().and_then(|project| project.directories().last());
        let directories =
            payload.usual_paths_outside_docker().filter_map(Path::parent).chain(project_directory);
        self.stored_facts.parents = Parents::observe(directories, &self.stored_facts.parents);

        let is_project = project_directory.is_some();
        if is_project {
            self.check_container_data(settings, payload)?;
        } else {
            self.survey_machine_data(settings, payload)?;
        }
        self.note_limits_of_confinement(settings, payload);
        // A payload that was just resolved has its Compose configuration, so this holds for every project.
        if let Some((project, (model, layout))) = payload.project_with_layout() {
            self.observe_project(project, model, layout, &settings.name).await?;
        }
        Ok(())
    }

    /// Warns if this machine cannot keep the application from writing to undecided paths (see the rule above), or
    /// cannot report the writes that it refuses.
    fn note_limits_of_confinement(&mut self, settings: &Settings, payload: &Payload) {
        self.notes.extend(payload.confinement.warning_if_unconfined());
        let is_dev_cluster = settings.shares_machine;
        if let Some(note) = payload.confinement.note_if_refusals_unreported()
            && !is_dev_cluster
        {
            self.notes.push(note);
        }
    }
}
