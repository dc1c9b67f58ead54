//! A Compose project under the control of a *guard*, the process that lets it run on only one machine at a time.
//!
//! Docker would start containers by itself, after a boot or a crash, and so would the user's `docker compose up`.
//! [`Project`] prevents that with an *override*, a further Compose file ([`super::override_file`]). It takes the
//! project's data from the replicated mount, and gives the guard two means of control:
//!
//! - Each service bind-mounts the *permit*, a file that exists only while this machine may run the project. Without
//!   that file, Docker refuses to start the container.
//! - Each service runs in the project's control group, by which the guard can kill it without Docker.
//!
//! The guard reads the project and builds the override with [`Project::resolve`], and writes it with
//! [`Project::install`]. Each run then begins with [`Project::allow_starts`], and ends with [`Project::kill`].
//!
//! Two variants matter here:
//!
//! - A project that was added with `litefs-py app add` has to be the same on all machines. So the guard runs it from a
//!   stored *copy* of its files, and not from the user's directory. The user's own commands still read that directory.
//! - With `--every-machine`, the project runs on all machines at the same time. The services that `--once` names are
//!   *active-only*: they run only on one of them, the active machine, and have a permit of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::config::{Config, Published, Service};
use super::containers::Container;
use super::docker::Docker;
use super::images::{self, Images};
use super::implied_choices::add_chosen_volumes;
use super::layout::Layout;
use super::model::{Invocation, Model};
use super::started::ProjectContainers;
use crate::cgroup::{self, Cgroup};
use crate::error::GuardError;
use crate::isolation::SealedTree;
use crate::observation::{Port, Protocol, list};
use crate::paths::guard_directory;
use crate::settings::Settings;
use litefs_py_base::clock::unix_ms;

/// The name of the permit. Docker's error names this file when it refuses a start, so the name explains why.
pub(super) const PERMIT_FILE: &str = "only-litefs-py-starts-this-application";
/// The permit of the active-only services.
pub(super) const ACTIVE_ONLY_PERMIT_FILE: &str = "only-the-active-machine-starts-this-service";

/// A Compose project, with all that is needed to start and to kill it. It is serialized for the guard's watchdog
/// process.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Project {
    pub docker: Docker,
    /// The name that Compose gives it.
    pub name: String,
    /// The Compose files that the guard runs, without the override.
    files: Vec<PathBuf>,
    #[serde(default)]
    env_files: Vec<PathBuf>,
    /// The user's own Compose file, if `files` are a stored copy.
    #[serde(rename = "original_file")]
    user_file: Option<PathBuf>,
    /// The directory that has the permits. It is emptied at a boot.
    pub(super) guard_directory: PathBuf,
    pub(crate) cgroup: Cgroup,
    /// The name of each service's image, by the name of the service. A service with no replicas is left out.
    pub(super) images: BTreeMap<String, String>,
    /// The services whose containers should never exit.
    #[serde(rename = "lasting")]
    pub(super) long_running: Vec<String>,
    /// The active-only services, which `--once` names.
    #[serde(default, rename = "once")]
    pub(crate) active_only_services: Vec<String>,
    /// If the project runs on every machine, the ports inside each service's container to which the guard forwards
    /// clients.
    #[serde(skip)]
    pub(super) client_ports: BTreeMap<String, BTreeSet<u16>>,
    /// How long `docker compose stop` may take.
    pub stop_timeout: Duration,
    /// The content of the override.
    #[serde(skip)]
    pub(super) override_file: Config,
}

impl Project {
    /// Reads and checks the project, and builds its override. It changes nothing on the machine. Also returns the
    /// project's parsed configuration (the [`Model`]), and the [`Layout`], which says which volumes are replicated.
    pub async fn resolve(
        settings: &Settings,
        invocation: &Invocation,
        user_file: Option<&Path>,
    ) -> Result<(Self, Model, Layout), GuardError> {
        // Check the engine first. One that is not supported, such as the snap, may be unable to read the project's
        // files, and its error would hide the real reason.
        let docker = Docker::find().await?;
        let cgroup = Cgroup::new(&settings.name, docker.has_systemd_driver().await?);
        let mut model = Model::read(invocation).await?;
        // Refuse keys of unknown effect. An installed project is exempt, because `app add` has checked it already, and
        // what an earlier release of litefs-py has accepted must keep running.
        if settings.installation.is_none() {
            model.config.check_keys()?;
        }
        // A path inside a container that the user has given to `--replicate` becomes an anonymous volume.
        add_chosen_volumes(&mut model, &settings.path_choices);

        // Decide which volumes move to the mount, including those that only the images declare.
        let services = &model.config.services;
        let with_containers = services.iter().filter(|(_, service)| service.replicas() > 0);
        let image_names =
            with_containers.map(|(name, _)| (name.clone(), model.config.image(name))).collect();
        let inspected = images::find_all(&docker, &image_names).await?;
        let image_volumes =
            inspected.iter().map(|(name, image)| (name.clone(), image.volumes())).collect();
        let mut layout =
            Layout::plan(&model, &image_volumes, &settings.path_choices, &settings.mount)?;

        let long_running = services.iter().filter(|(_, service)| service.restarts_always());
        let mut project = Self {
            docker,
            name: model.config.name.clone(),
            files: model.invocation.files.clone(),
            env_files: model.invocation.env_files.clone(),
            user_file: user_file.map(Path::to_owned),
            guard_directory: guard_directory(&settings.name),
            cgroup,
            images: image_names,
            long_running: long_running.map(|(name, _)| name.clone()).collect(),
            active_only_services: settings.once.clone(),
            client_ports: client_ports(&model, settings),
            stop_timeout: model.stop_timeout(),
            override_file: layout
                .override_file(|place| settings.app_directory().join(&place.path_on_mount)),
        };
        project.check_active_only_services(&model)?;
        if let Some(command) = &settings.release_command {
            // This fails if the project has no service in which the command could run.
            command.service_in(&project)?;
        }

        // So far, the override has only the moved volumes. Complete it.
        project.add_permit_and_cgroup(&model, settings);
        // A test clone (`litefs-py app clone`) gets its bind mounts from a read-only view of the machine, the sealed tree.
        if let Some(sealed_tree) = SealedTree::from_settings(settings) {
            project.isolate_clone(&model, &layout, &sealed_tree);
        }
        // Note in the layout the path that Docker would normally use for each volume.
        project.find_usual_paths(&mut layout, settings).await?;
        Ok((project, model, layout))
    }

    /// The services that have containers.
    pub(crate) fn services(&self) -> impl Iterator<Item = &String> {
        self.images.keys()
    }

    /// Fails unless the machines that are not active can do without the active-only services.
    fn check_active_only_services(&self, model: &Model) -> Result<(), GuardError> {
        let refuse = |why| Err(GuardError::Usage(why));
        if let Some(unknown) =
            self.active_only_services.iter().find(|name| !self.images.contains_key(*name))
        {
            return refuse(format!("--once {unknown}: the services are {}", list(self.services())));
        }
        if let Some(name) =
            self.active_only_services.iter().find(|name| self.client_ports.contains_key(*name))
        {
            return refuse(format!(
                "--to leads to {name}, so that has to run on every machine, and not --once"
            ));
        }
        if !self.active_only_services.is_empty()
            && self.services().all(|name| self.active_only_services.contains(name))
        {
            return refuse(
                "--once names all services; leave out --every-machine instead".to_owned(),
            );
        }
        for (name, service) in
            model.config.services.iter().filter(|(it, _)| !self.active_only_services.contains(it))
        {
            if let Some(needed) =
                service.depends_on.keys().find(|it| self.active_only_services.contains(it))
            {
                return refuse(format!(
                    "{name} runs on every machine, so it cannot depend on {needed}, which --once keeps on one"
                ));
            }
        }
        Ok(())
    }

    /// The label that Compose gives to the project's containers, as a filter of Docker has it.
    pub(super) fn label(&self) -> String {
        format!("com.docker.compose.project={}", self.name)
    }

    /// The first Compose file that the guard runs, and then the user's own if the guard runs a stored copy.
    pub(super) fn main_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.first().into_iter().chain(&self.user_file)
    }

    /// The project's one or two directories. The one from which the guard runs it comes first, and the user's own last.
    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        self.main_files().filter_map(|file| file.parent())
    }

    /// The directory from which the guard runs the project, which may be that of a stored copy.
    pub(super) fn running_directory(&self) -> Option<&Path> {
        self.directories().next()
    }

    /// The directory of the user's own Compose file.
    pub(super) fn user_directory(&self) -> Option<&Path> {
        self.directories().last()
    }

    /// The command `docker compose` for the guarded project.
    pub fn compose(&self) -> Command {
        let files = [&self.files[..], &[self.override_path()]].concat();
        Invocation {
            name: Some(self.name.clone()),
            ..Invocation::from_files(files, self.env_files.clone())
        }
        .command()
    }

    /// Whether the guard has created this container, and not the user. Compose labels a container with the files that
    /// it was created from, so the first of those is compared. A container of the user may have the override too.
    pub(super) fn is_created_by_guard(&self, container: &Container) -> bool {
        container.listed_paths("project.config_files").next()
            == self.files.first().map(PathBuf::as_path)
    }

    /// Lets containers start, by opening the control group and creating the permit. This call blocks.
    pub fn allow_starts(&self) -> io::Result<()> {
        self.cgroup.open()?;
        fs::write(self.guard_directory.join(PERMIT_FILE), "")
    }

    /// Lets the containers of the active-only services start too. This call blocks.
    pub fn permit_active_only_services(&self) -> io::Result<()> {
        fs::write(self.guard_directory.join(ACTIVE_ONLY_PERMIT_FILE), "")
    }

    /// Kills all containers. It takes the permits away first, so that no container starts after the kill and runs
    /// beside its successor on another machine. This call blocks.
    pub fn kill(&self) {
        for file in [PERMIT_FILE, ACTIVE_ONLY_PERMIT_FILE] {
            // It may be missing.
            let _ = fs::remove_file(self.guard_directory.join(file));
        }
        self.cgroup.kill();
    }

    /// Whether somebody has begun to stop a container after this Unix time, and it may still be ending. Its state does
    /// not show that, but a stop begins with the event `kill` (`killWithSignal` in Moby's `daemon/kill.go`).
    pub async fn is_stopping(&self, since_ms: u64) -> bool {
        let filters = json!({"type": ["container"], "event": ["kill"], "label": [self.label()]});
        let now_ms = unix_ms();
        let stop_ms = u64::try_from(self.stop_timeout.as_millis()).unwrap_or(u64::MAX);
        let since_ms = since_ms.max(now_ms.saturating_sub(stop_ms));
        self.docker.has_event(&filters, since_ms, Some(now_ms)).await
    }

    /// The processes of all guarded containers.
    pub fn processes(&self) -> Vec<u32> {
        cgroup::processes(&self.cgroup.path())
    }

    /// Inspects the image of each service. Fails if one is missing.
    pub async fn inspect_images(&self) -> Result<Images, GuardError> {
        images::find_all(&self.docker, &self.images).await
    }

    /// Fails unless this machine can make a container of each image.
    pub async fn check_usable(&self) -> Result<(), GuardError> {
        for (service, image) in &self.inspect_images().await? {
            image.check_usable(&self.docker, service).await?;
        }
        Ok(())
    }

    /// Removes the stopped containers whose network `docker network prune` has taken, so that Compose makes both anew.
    pub async fn remove_containers_without_network(&self) -> Result<(), GuardError> {
        let ProjectContainers(all) = self.all_containers().await?;
        for container in all.iter().filter(|one| one.has_override() && !one.is_running()) {
            if container.has_removed_network(&self.docker).await? {
                tracing::info!(
                    "removing the container {}, whose network is gone",
                    container.name()
                );
                self.docker.delete(&format!("/containers/{}", container.id)).await?;
            }
        }
        Ok(())
    }

    /// All containers of the project: guarded and unguarded, running and stopped.
    pub async fn all_containers(&self) -> Result<ProjectContainers, GuardError> {
        ProjectContainers::find(&self.docker, &self.name).await
    }
}

/// The ports inside each service's container to which the guard forwards clients, if the project runs on every machine.
/// `settings.to` has the addresses of the option `--to`, which name the published ports.
fn client_ports(model: &Model, settings: &Settings) -> BTreeMap<String, BTreeSet<u16>> {
    let is_target = |published: &&Published| {
        let is_to = |port: Port| settings.app_addresses.iter().any(|to| to.port() == port.number);
        settings.every_machine
            && published.protocol == Protocol::Tcp
            && published.port().is_some_and(is_to)
    };
    let targets = |(name, service): (&String, &Service)| {
        let numbers: BTreeSet<_> =
            service.ports.iter().filter(is_target).map(|it| it.target).collect();
        (!numbers.is_empty()).then(|| (name.clone(), numbers))
    };
    model.config.services.iter().filter_map(targets).collect()
}
