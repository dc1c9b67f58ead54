//! A Compose project under the control of a *guard*, the process that lets it run on only one machine at a time.
//!
//! Docker would start containers by itself, after a boot or a crash, and so would the user's `docker compose up`.
//! [`Project`] therefore generates an *override*, a further Compose file that changes each service in three ways:
//!
//! - Its data comes from the replicated mount. Each such directory or volume is a [`Place`].
//! - It bind-mounts the *permit*, a file that exists only while this machine may run the project. Without that file,
//!   Docker refuses to start the container.
//! - It runs in the project's control group, by which the guard can kill it without Docker.
//!
//! A container that was created without the override is *unguarded*, and the guard stops it.
//!
//! The guard reads the project and builds the override with [`Project::resolve`], and writes it with
//! [`Project::install`]. Each run then begins with [`Project::open`], and ends with [`Project::kill`].
//!
//! Two variants matter here:
//!
//! - A project that was added with `litefs-py app add` has to be the same on all machines. So the guard runs it from a
//!   stored *copy* of its files, and not from the user's directory. The user's own commands still read that directory.
//! - With `--every-machine`, the project runs on all machines at the same time. The services that `--once` names are
//!   *active-only*: they run only on one of them, the active machine, and have a permit of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::config::{Config, Published, Resource, Service, Text, Volume};
use super::containers::{self, Container, GUARDED_LABEL, Mount};
use super::docker::Docker;
use super::images::{self, Images};
use super::layout::{Layout, Origin, add_chosen_volumes};
use super::model::{Invocation, Model, OVERRIDES, override_link};
use super::started::ProjectContainers;
use crate::cgroup::{self, Cgroup};
use crate::error::GuardError;
use crate::isolation::SealedTree;
use crate::observation::{Port, Protocol, list};
use crate::paths::guard_directory;
use crate::places::Place;
use crate::settings::Settings;
use crate::tool::{self, docker};

/// The name of the permit. Docker's error names this file when it refuses a start, so the name explains why.
const PERMIT_FILE: &str = "only-litefs-py-starts-this-application";
/// The permit of the active-only services.
const ONCE_PERMIT_FILE: &str = "only-the-active-machine-starts-this-service";
/// Where the containers mount their permit.
const PERMIT_TARGET: &str = "/.litefs-py-permit";

/// Which unguarded containers are stopped, and lose their restart policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetireScope {
    /// Only those that are running.
    Running,
    /// The stopped ones too, which Docker might otherwise start again.
    All,
}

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
    original_file: Option<PathBuf>,
    /// The directory that has the permits. It is emptied at a boot.
    guard_directory: PathBuf,
    pub(crate) cgroup: Cgroup,
    /// The name of each service's image, by the name of the service. A service with no replicas is left out.
    pub(super) images: BTreeMap<String, String>,
    /// The services whose containers should never exit.
    pub(super) lasting: Vec<String>,
    /// The active-only services, which `--once` names.
    #[serde(default)]
    pub(crate) once: Vec<String>,
    /// If the project runs on every machine, the ports inside each service's container to which the guard forwards
    /// clients.
    #[serde(skip)]
    pub(super) client_ports: BTreeMap<String, BTreeSet<u16>>,
    /// How long `docker compose stop` may take.
    pub stop_timeout: Duration,
    /// The content of the override.
    #[serde(skip)]
    override_file: Config,
}

/// A volume, as the engine describes it (`GET /volumes/{name}`).
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerVolume {
    driver: String,
    mountpoint: PathBuf,
    options: Option<BTreeMap<String, String>>,
}

impl Project {
    /// Reads and checks the project, and builds its override. It changes nothing on the machine. Also returns the
    /// project's configuration, and what becomes of each of its volumes.
    pub async fn resolve(
        settings: &Settings,
        invocation: &Invocation,
        original_file: Option<&Path>,
    ) -> Result<(Self, Model, Layout), GuardError> {
        // Check the engine first. One that is not supported, such as the snap, may be unable to read the project's
        // files, and its error would hide the real reason.
        let docker = Docker::find().await?;
        let cgroup = Cgroup::new(&settings.name, docker.has_systemd_driver().await?);
        let mut model = Model::read(invocation).await?;
        // Refuse keys of unknown effect, unless the project was added (and so has an installation). `app add` has
        // checked that one already, and what an earlier release of litefs-py has accepted must keep running.
        if settings.installation.is_none() {
            model.config.check_keys()?;
        }
        // A path inside a container that the user has given to `--replicate` becomes an anonymous volume.
        add_chosen_volumes(&mut model, &settings.choices);

        // Decide which volumes move to the mount, including those that only the images declare.
        let services = &model.config.services;
        let with_containers = services.iter().filter(|(_, service)| service.replicas() > 0);
        let image_names =
            with_containers.map(|(name, _)| (name.clone(), model.config.image(name))).collect();
        let inspected = images::find_all(&docker, &image_names).await?;
        let image_volumes =
            inspected.iter().map(|(name, image)| (name.clone(), image.volumes())).collect();
        let mut layout = Layout::plan(&model, &image_volumes, &settings.choices, &settings.mount)?;

        let lasting = services.iter().filter(|(_, service)| service.is_lasting());
        let mut project = Self {
            docker,
            name: model.config.name.clone(),
            files: model.invocation.files.clone(),
            env_files: model.invocation.env_files.clone(),
            original_file: original_file.map(Path::to_owned),
            guard_directory: guard_directory(&settings.name),
            cgroup,
            images: image_names,
            lasting: lasting.map(|(name, _)| name.clone()).collect(),
            once: settings.once.clone(),
            client_ports: client_ports(&model, settings),
            stop_timeout: model.stop_timeout(),
            override_file: layout.override_file(|place| settings.data().join(&place.directory)),
        };
        project.check_active_only_services(&model)?;
        if let Some(command) = &settings.release_command {
            // This fails if the project has no service in which the command could run.
            command.service_in(&project)?;
        }

        // So far, the override has only the moved volumes. Complete it.
        project.confine(&model, settings);
        if let Some(sealed_tree) = SealedTree::from_settings(settings) {
            project.seal(&model, &layout, &sealed_tree);
        }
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
        if let Some(unknown) = self.once.iter().find(|name| !self.images.contains_key(*name)) {
            return refuse(format!("--once {unknown}: the services are {}", list(self.services())));
        }
        if let Some(name) = self.once.iter().find(|name| self.client_ports.contains_key(*name)) {
            return refuse(format!(
                "--to leads to {name}, so that has to run on every machine, and not --once"
            ));
        }
        if !self.once.is_empty() && self.services().all(|name| self.once.contains(name)) {
            return refuse(
                "--once names all services; leave out --every-machine instead".to_owned(),
            );
        }
        for (name, service) in
            model.config.services.iter().filter(|(it, _)| !self.once.contains(it))
        {
            if let Some(needed) = service.depends_on.keys().find(|it| self.once.contains(it)) {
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

    /// Adds the permit, the control group and the guard's label to each service in the override. The restart policies
    /// stay, so Docker restarts a container that crashes, as long as the permit exists.
    fn confine(&mut self, model: &Model, settings: &Settings) {
        for name in model.config.services.keys() {
            let file = if self.once.contains(name) { ONCE_PERMIT_FILE } else { PERMIT_FILE };
            let permit =
                Volume::strict_bind(&self.guard_directory.join(file), Text::new(PERMIT_TARGET));
            let service = self.override_file.services.entry(name.clone()).or_default();
            service.cgroup_parent = Some(self.cgroup.parent.clone());
            service.labels = [(GUARDED_LABEL.to_owned(), Text::new(&settings.name))].into();
            service.volumes.push(Volume { read_only: true, ..permit });
            // Keep the host name that the service's container had when `app add` looked at it.
            service.hostname =
                settings.mode.observation().and_then(|it| it.hostnames.get(name).cloned());
        }
    }

    /// Isolates a test clone, which is a second instance of an application for trying things out. `sealed_tree` is a
    /// read-only view of the machine's files in which no Unix socket can be connected. The override takes the clone's
    /// bind mounts, secrets and configs from there, so that it cannot reach what the real application uses.
    fn seal(&mut self, model: &Model, layout: &Layout, sealed_tree: &SealedTree) {
        // Paths in the directory from which the guard runs the project belong to the clone, and stay as they are.
        let project_directory = sealed_tree.source_for(model.directory());
        let sealed_path = |path: PathBuf| {
            let sealed = sealed_tree.source_for(&path);
            if sealed.starts_with(&project_directory) { None } else { Some(sealed) }
        };
        for (name, entry) in model.config.mounts() {
            // A volume that has moved to the replicated mount is in the override already.
            let is_moved =
                layout.moved.iter().any(|moved| moved.service == *name && moved.entry == *entry);
            if !is_moved && let Some(source) = entry.bind_source().and_then(sealed_path) {
                let bind = Volume::strict_bind(&source, entry.target.clone());
                let service = self.override_file.services.entry(name.clone()).or_default();
                service.volumes.push(Volume { read_only: true, ..bind });
            }
        }
        let Config { secrets, configs, .. } = &mut self.override_file;
        for (declared, overrides) in
            [(&model.config.secrets, secrets), (&model.config.configs, configs)]
        {
            for (key, resource) in declared {
                if let Some(file) = &resource.file
                    && let Some(sealed) = sealed_path(file.path())
                {
                    let file = Some(Text::from_path(&sealed));
                    overrides.insert(key.clone(), Resource { file, ..Resource::default() });
                }
            }
        }
    }

    /// Fills in the *usual path* of each place (its field `original`): where this machine has the files without
    /// litefs-py. That is in the user's project directory, or the directory of a Docker volume.
    async fn find_usual_paths(
        &self,
        layout: &mut Layout,
        settings: &Settings,
    ) -> Result<(), GuardError> {
        let unguarded = self.unguarded().await?;
        // If the guard runs a stored copy, a bind such as `./data` points into that copy. But if the application takes
        // the place of the user's project, which a test clone does not, its files are at `./data` in the user's
        // directory.
        let running_directory = self.directories().next().unwrap_or(Path::new("/"));
        let usual_directory = match self.directories().last() {
            Some(users_directory) if settings.mode.policy().replaces_original => users_directory,
            _ => running_directory,
        };
        for moved in &mut layout.moved {
            let place = &mut moved.place;
            match &moved.origin {
                // A bind from outside the project has its usual path already.
                Origin::Directory(source) => {
                    if let Ok(relative) = source.strip_prefix(running_directory) {
                        let usual_path = crate::tree::join(usual_directory, relative);
                        place.is_file |= settings.choices.files.contains(&usual_path);
                        place.original = Some(usual_path);
                    }
                }
                // The Compose file binds this volume to a directory, which is its usual path.
                Origin::Volume(_) if place.original.is_some() => {}
                Origin::Volume(name) => {
                    place.volume = Some(name.clone());
                    self.locate_volume(name, place).await?;
                }
                // Only a container that the user has started knows the random name of an anonymous volume.
                Origin::Anonymous { service, target } => {
                    let mut of_service = unguarded.iter().filter(|one| one.serves(service));
                    if let Some(name) =
                        of_service.find_map(|one| one.mount_at(target)?.name.as_ref())
                    {
                        self.locate_volume(name, place).await?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Sets the usual path of a place to the directory of the Docker volume `name`, if that volume exists. Fails if its
    /// files are not on the local disk.
    async fn locate_volume(&self, name: &str, place: &mut Place) -> Result<(), GuardError> {
        let Some(found) = self.docker.get::<DockerVolume>(&format!("/volumes/{name}")).await?
        else {
            return Ok(());
        };
        let options = found.options.unwrap_or_default();
        match (options.get("o"), options.get("device")) {
            // The volume is only another name for the directory `device`.
            (Some(flags), Some(device)) if flags.split(',').any(|flag| flag == "bind") => {
                place.original = Some(device.into());
                place.volume = None;
            }
            (None, _) if found.driver == "local" => place.original = Some(found.mountpoint),
            _ => {
                return Err(GuardError::Input(format!(
                    "cannot replicate {}, because its files are not on this machine's disk; give --local",
                    place.label
                )));
            }
        }
        Ok(())
    }

    /// Creates the Docker volume that a place stands for, unless it exists, and sets the place's usual path. The guard
    /// can then take that path over. Otherwise Docker would create a new, empty volume for any container that names it.
    pub async fn create_volume(&self, place: &mut Place) -> Result<(), GuardError> {
        let Some(name) = place.volume.clone() else { return Ok(()) };
        let key = place.directory.file_name().unwrap_or_default().to_string_lossy();
        let labels =
            json!({"com.docker.compose.project": self.name, "com.docker.compose.volume": key});
        self.docker.post("/volumes/create", &json!({"Name": name, "Labels": labels})).await?;
        self.locate_volume(&name, place).await
    }

    /// The Compose files beside which the override is linked: the first one that the guard runs, and then the user's
    /// own if the guard runs a stored copy.
    fn main_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.first().into_iter().chain(&self.original_file)
    }

    /// The project's one or two directories. The one from which the guard runs it comes first, and the user's own last.
    pub fn directories(&self) -> impl Iterator<Item = &Path> {
        self.main_files().filter_map(|file| file.parent())
    }

    fn override_path(&self) -> PathBuf {
        Path::new(OVERRIDES).join(format!("{}.yaml", self.name))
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
    /// it was created from, so the first of those is compared.
    pub(super) fn has_made(&self, container: &Container) -> bool {
        container.listed_paths("project.config_files").next()
            == self.files.first().map(PathBuf::as_path)
    }

    /// Creates the control group, and writes and links the override. This call blocks.
    pub fn install(&self) -> io::Result<()> {
        self.cgroup.create()?;
        DirBuilder::new().recursive(true).mode(0o755).create(OVERRIDES)?;
        // Users of the group `docker` read it too. It has only paths.
        fs::write(self.override_path(), serde_json::to_vec_pretty(&self.override_file)?)?;
        fs::set_permissions(self.override_path(), fs::Permissions::from_mode(0o644))?;
        self.link_override();
        Ok(())
    }

    /// Links the override into the project's directories, so that the user's own `docker compose` commands load it.
    /// This call blocks.
    pub fn link_override(&self) {
        let links = self.main_files().filter_map(|file| override_link(file));
        for link in links.filter(|link| fs::read_link(link).ok() != Some(self.override_path())) {
            // Without the link, `docker compose up` starts unguarded containers, which the guard then stops.
            let _ = fs::remove_file(&link);
            let _ = symlink(self.override_path(), &link);
        }
    }

    /// Removes the override, and the containers and volumes that the guards have made for the project `name`. The
    /// volumes on the mount keep their files. This call blocks.
    pub fn uninstall(name: &str, user_file: &Path) -> io::Result<()> {
        // The link and the override may be missing.
        let _ = override_link(user_file).map(fs::remove_file);
        let _ = fs::remove_file(Path::new(OVERRIDES).join(format!("{name}.yaml")));
        let project = format!("--filter=label=com.docker.compose.project={name}");
        let guarded = format!("--filter=label={GUARDED_LABEL}");
        let containers = match docker(&["ps", "--all", "--quiet", &project, &guarded]) {
            // Docker is not installed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            listed => listed?,
        };
        for container in containers.lines() {
            docker(&["rm", "--force", container])?;
        }
        for volume in docker(&["volume", "ls", "--quiet", &project])?.lines() {
            if volume.starts_with(&format!("{name}_litefs-py-")) {
                docker(&["volume", "rm", volume])?;
            }
        }
        Ok(())
    }

    /// Removes the networks and the volumes of a project that has no containers any more. This call blocks.
    pub fn remove_resources(name: &str) -> io::Result<()> {
        let project = format!("--filter=label=com.docker.compose.project={name}");
        for kind in ["network", "volume"] {
            let listed = match docker(&[kind, "ls", "--quiet", &project]) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                listed => listed?,
            };
            listed.lines().try_for_each(|one| docker(&[kind, "rm", one]).map(drop))?;
        }
        Ok(())
    }

    /// Lets containers start, by opening the control group and creating the permit. This call blocks.
    pub fn open(&self) -> io::Result<()> {
        self.cgroup.open()?;
        fs::write(self.guard_directory.join(PERMIT_FILE), "")
    }

    /// Lets the containers of the active-only services start too. This call blocks.
    pub fn permit_active_only_services(&self) -> io::Result<()> {
        fs::write(self.guard_directory.join(ONCE_PERMIT_FILE), "")
    }

    /// Kills all containers. It takes the permits away first, so that no container starts after the kill and runs
    /// beside its successor on another machine. This call blocks.
    pub fn kill(&self) {
        for file in [PERMIT_FILE, ONCE_PERMIT_FILE] {
            // It may be missing.
            let _ = fs::remove_file(self.guard_directory.join(file));
        }
        self.cgroup.kill();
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
    pub async fn remove_stranded(&self) -> Result<(), GuardError> {
        let ProjectContainers(all) = self.all_containers().await?;
        for container in all.iter().filter(|one| one.is_guarded() && !one.is_running()) {
            if container.is_stranded(&self.docker).await? {
                tracing::info!(
                    "removing the container {}, whose network is gone",
                    container.name()
                );
                self.docker.delete(&format!("/containers/{}", container.id)).await?;
            }
        }
        Ok(())
    }

    /// The containers that were created without the override. Fails if they are those of another project.
    async fn unguarded(&self) -> Result<Vec<Container>, GuardError> {
        let mut all = containers::list(&self.docker, "project", &self.name).await?;
        all.retain(|one| !one.is_guarded());
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let is_own = |path: &Path| self.directories().any(|own| real(own) == real(path));
        match all.iter().map(Container::project_directory).find(|path| !is_own(path)) {
            Some(other) => Err(GuardError::Obstacle(format!(
                "the project in {} has the same name, {}; remove its containers, or give this one another name",
                other.display(),
                self.name
            ))),
            None => Ok(all),
        }
    }

    /// Whether a container of the project is running without the override.
    pub async fn runs_unguarded(&self) -> Result<bool, GuardError> {
        Ok(self.unguarded().await?.iter().any(Container::is_running))
    }

    /// Stops the unguarded containers, and returns the services of those that ran.
    ///
    /// `has_taken_paths` says that the guard has moved this machine's old data away from the usual paths. No container
    /// can reach old data then, so those of `docker compose run` and of services that the guard does not run are left
    /// alone.
    pub async fn retire_unguarded(
        &self,
        which: RetireScope,
        has_taken_paths: bool,
    ) -> Result<Vec<String>, GuardError> {
        let is_harmless = |one: &Container| {
            has_taken_paths && (one.is_one_off() || !self.images.contains_key(one.service()))
        };
        let mut ran = Vec::new();
        for container in self.unguarded().await?.iter().filter(|one| !is_harmless(one)) {
            if container.is_running() || which == RetireScope::All {
                container.retire(&self.docker).await?;
            }
            if container.is_running() {
                ran.push(container.service().to_owned());
            }
        }
        Ok(ran)
    }

    /// The machine's running containers that do not belong to one of the project's services.
    pub async fn neighbours(&self) -> Result<Vec<Container>, GuardError> {
        let mut all = containers::running(&self.docker).await?;
        all.retain(|one| {
            one.label("project") != self.name
                || one.is_one_off()
                || !self.images.contains_key(one.service())
        });
        Ok(all)
    }

    /// Restarts the containers outside the project that mount one of the places and are always restarted anyway, such
    /// as that of a backup. A container keeps seeing what was at a path when it started, so it would miss the data that
    /// the guard has mounted there since.
    pub async fn restart_readers(&self, places: &[Place]) -> Result<(), GuardError> {
        for reader in self.neighbours().await?.iter().filter(|one| one.is_lasting()) {
            if reader
                .mounts
                .iter()
                .any(|mount| places.iter().any(|place| is_mount_of_place(mount, place)))
            {
                tracing::info!(
                    "restarting the container {}, so that it sees the data",
                    reader.name()
                );
                let mut restart = tool::command("docker");
                restart.args(["restart", &reader.id]);
                tool::output_async(restart)
                    .await
                    .map_err(GuardError::system("restart a container"))?;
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
        let is_to = |port: Port| settings.to.iter().any(|to| to.port() == port.number);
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

/// Whether a container's mount is a place, or lies in it.
pub fn is_mount_of_place(mount: &Mount, place: &Place) -> bool {
    let is_its_volume = mount.name.is_some() && mount.name == place.volume;
    is_its_volume || place.original.as_ref().is_some_and(|path| mount.source.starts_with(path))
}
