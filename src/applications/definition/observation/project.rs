//! Inspects a Docker Compose project for `app add` (an *addition*) and `app update`, before the cluster runs it.
//!
//! A failover takes along only the *places*, the volumes and directories that are kept on the replicated mount. So the
//! user has to decide about data that a container writes elsewhere, into its writable layer. For uploads in
//! `/app/uploads`, `--replicate /app/uploads` makes that path a volume, and `--local /app/uploads` leaves it behind.
//!
//! An [`Inspection`] collects all that is learnt about the application on this machine, in three steps:
//!
//! 1. [`Inspection::find_containers`] reads the project's `containers`, their processes (`pids`), and what they have
//!    written outside their volumes (`layers`). It also completes `choices`, the paths to replicate, which the next
//!    step gets as `settings.path_choices`.
//! 2. [`Inspection::check_container_data`] refuses data in the layers about which the user has not decided.
//! 3. [`Inspection::observe_project`] records ports and host names, and warns of containers that depend on the project.
//!
//! The findings go into `notes` for the user, and into `stored_facts`, which the cluster stores for all machines. For
//! an update, those facts begin as the ones that were stored before.
//!
//! The `model` is the output of `docker compose config`, and the `layout` lists the places. The *guard* is the
//! cluster's supervisor of the project on each machine.

use super::Inspection;
use super::layers::ContainerLayers;
use litefs_py_guard::compose::Invocation;

use litefs_py_base::hex;
use litefs_py_guard::compose::{
    Docker, Layout, Model, Project, ProjectContainers, choose_written_files, is_mount_of_place,
    observe_needs,
};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::{Choices, refuse_undecided};
use litefs_py_guard::settings::Settings;
use litefs_py_guard::survey::outermost;

impl Inspection {
    fn is_running_here(&self) -> bool {
        !self.pids.is_empty()
    }

    /// Reads and checks the project, and finds its containers and what they have written. It completes `choices`, and
    /// for an addition also `invocation`, the options of `docker compose`.
    pub(super) async fn find_containers(
        &mut self,
        invocation: &mut Invocation,
        choices: &mut Choices,
    ) -> Result<(), GuardError> {
        let docker = Docker::find().await?;
        // Only the error matters: this fails for an engine that a guard cannot use.
        docker.has_systemd_driver().await?;
        if self.is_addition {
            // Use the files, profiles and name with which the user has started the containers.
            *invocation = ProjectContainers::invocation(&docker, invocation).await?;
        }
        let model = Model::read(invocation).await?;
        // Refuse Compose keys with an unknown effect, and replicate the single files that containers can write.
        model.config.check_keys()?;
        choose_written_files(&model, choices);
        self.containers = ProjectContainers::find(&docker, &model.config.name).await?;
        self.pids = self.containers.processes().concat();
        // An update reads the layers only if the project runs here and something is given to `--replicate`.
        // Stopped containers have only what an earlier run on this machine has left.
        if self.is_addition || (self.is_running_here() && !choices.replicate.is_empty()) {
            self.layers = ContainerLayers::read(&self.containers)?;
        }
        // A path of `--replicate` can mean a directory of the machine, or one inside containers. Move the second kind
        // to `choices.in_containers`.
        self.layers.split_off_container_paths(&model, choices, &self.stored_facts.in_containers);
        Ok(())
    }

    /// Records which paths inside the containers are *decided*, which means given to `--replicate` or `--local`. For an
    /// addition, it fails if the containers have data at any other path outside their volumes.
    pub(super) fn check_container_data(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        // The paths inside containers that the user has given to `--replicate`, and to `--local`.
        let replicated = &settings.path_choices.in_containers;
        let local = &payload.local_paths;
        self.stored_facts.in_containers.clone_from(replicated);
        self.notes.extend(replicated.iter().map(|directory| {
            format!(
                "{} of {} becomes a volume, so a later image changes no file there",
                directory.path.display(),
                directory.service
            )
        }));
        self.decided_container_paths = replicated
            .iter()
            .map(|directory| directory.path.clone())
            .chain(local.clone())
            .collect();
        if !self.is_addition {
            return Ok(());
        }
        let report = self.layers.classify(&self.decided_container_paths, local);
        // The paths that a failover will leave behind, as text for the user.
        self.local_in_containers = report.left_behind;
        self.notes.extend(report.notes);
        refuse_undecided("outside its volumes, the project", outermost(report.undecided))
    }

    /// Records what the project needs of each machine, and how its services run.
    pub(super) async fn observe_project(
        &mut self,
        project: &Project,
        model: &Model,
        layout: &Layout,
        application: &str,
    ) -> Result<(), GuardError> {
        self.stored_facts.needs = observe_needs(&project.docker, model, layout).await?;
        self.observe_services(model, application);
        self.note_neighbours(project, model, layout).await
    }

    /// Records the ports and the host names of a project's services, and which of them are unhealthy already.
    fn observe_services(&mut self, model: &Model, application: &str) {
        let is_running_here = self.is_running_here();
        let facts = &mut self.stored_facts;
        // A listening port in the ephemeral range may be a random one, which is not to be recorded. Such a port
        // counts only if it was recorded before, or appears in the container's settings.
        let known_ports = facts.port_numbers();
        facts.ports.extend(self.containers.ports(&known_ports));
        facts.ports.retain(|service, _| model.config.services.contains_key(service));
        if is_running_here {
            facts.unhealthy = self
                .containers
                .running()
                .filter(|container| container.is_unhealthy())
                .map(|container| container.service().to_owned())
                .collect();
        }
        let earlier_hostnames = std::mem::take(&mut facts.hostnames);
        for (name, service) in &model.config.services {
            let container = self.containers.container_of(name);
            // Docker gives each new container a random host name, which an application may store in its data. So the
            // name is fixed: to the recorded one, or else the present container's, or else 12 hexadecimal digits like
            // Docker's.
            if service.should_pin_hostname() {
                let present = container.map(|container| container.config.hostname.clone());
                let made_up = || {
                    let hash =
                        <sha2::Sha256 as sha2::Digest>::digest(format!("{application}/{name}"));
                    hex(&hash[..6])
                };
                facts.hostnames.insert(
                    name.clone(),
                    earlier_hostnames.get(name).cloned().or(present).unwrap_or_else(made_up),
                );
            }
            if service.network_mode.as_deref() == Some("host") && service.hostname.is_none() {
                self.notes.push(format!(
                    "{name} has the host name of its machine, which changes at a move"
                ));
            }
            if is_running_here && service.replicas() > 0 && container.is_none() {
                self.notes.push(format!("{name} has no container now, and will be started"));
            }
        }
        self.notes.extend(
            facts
                .unhealthy
                .iter()
                .map(|name| format!("the health check of {name} fails already, so it is ignored")),
        );
    }

    /// Warns about containers outside the project that use its data or its networks.
    async fn note_neighbours(
        &mut self,
        project: &Project,
        model: &Model,
        layout: &Layout,
    ) -> Result<(), GuardError> {
        let places = layout.places();
        for neighbour in project.neighbours().await? {
            let name = neighbour.name();
            for (mount, place) in neighbour
                .mounts
                .iter()
                .flat_map(|mount| places.iter().map(move |place| (mount, place)))
            {
                // The guard will mount the replicated data over the place's path. A container that binds a directory
                // above that path sees such a later mount only with shared or slave propagation.
                let binds_parent =
                    place.usual_path.as_ref().is_some_and(|path| path.starts_with(&mount.source));
                if is_mount_of_place(mount, place) {
                    self.notes.push(format!(
                        "the container {name} uses {}, and is restarted to see the live data",
                        place.label
                    ));
                } else if binds_parent
                    && !mount.propagation.contains("slave")
                    && !mount.propagation.contains("shared")
                {
                    let source = mount.source.display();
                    self.notes.push(format!("the container {name} sees the live data in {source} only if you bind that with rslave"));
                }
            }
            // No warning is needed for a container of another added application, or for one of `docker compose run`.
            let is_shared =
                |network: &&String| model.config.named_networks().any(|(ours, _)| ours == *network);
            if let Some(network) = neighbour.networks().find(is_shared)
                && !neighbour.has_override()
                && !neighbour.is_one_off()
            {
                self.notes.push(format!("the container {name} is in its network {network}, and will not move along unless you add it too"));
            }
        }
        self.notes.dedup();
        Ok(())
    }
}
