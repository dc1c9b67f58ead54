//! A project under a guard: its containers start only with the permit, and all of them are in one control group.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::containers::{self, Container, GUARDED_LABEL};
use super::docker::Docker;
use super::images::{self, Images};
use super::layout::{Layout, Moved, Origin, push};
use super::model::{Model, OVERRIDES, compose, escape, override_link, unescape};
use crate::cgroup::{self, Cgroup};
use crate::error::GuardError;
use crate::health::{Condition, first_in_use};
use crate::payload::guard_directory;
use crate::places::{belongs_to_the_machine, normalize};
use crate::settings::Settings;
use crate::tool::docker;

/// Docker's error names this file when it refuses a start.
const PERMIT_FILE: &str = "only-litefs-py-starts-this-application";
const PERMIT_TARGET: &str = "/.litefs-py-permit";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Project {
    pub docker: Docker,
    /// The name that Compose gives it.
    name: String,
    files: Vec<PathBuf>,
    /// The user's file, if the guard runs a copy of the project.
    original_file: Option<PathBuf>,
    guard_directory: PathBuf,
    cgroup: Cgroup,
    /// The image of each service that has containers.
    images: BTreeMap<String, String>,
    /// The services whose containers should never exit.
    lasting: Vec<String>,
    /// The paths that each machine needs to have.
    required: Vec<PathBuf>,
    pub stop_timeout: Duration,
    #[serde(skip)]
    override_file: Value,
}

impl Project {
    /// Reads the project, and changes nothing.
    pub async fn resolve(
        settings: &Settings,
        files: &[PathBuf],
        original_file: Option<&Path>,
    ) -> Result<(Self, Model, Layout), GuardError> {
        // An engine that is refused may not even be able to read the files.
        let docker = Docker::find().await?;
        let cgroup = Cgroup::new(&settings.name, docker.has_systemd_driver().await?);
        let model = Model::read(files).await?;
        let running = model.services().filter(|(name, _)| model.replicas(name) > 0);
        let names = running.map(|(name, _)| (name.clone(), model.image(name))).collect();
        let found = images::find_all(&docker, &names).await?;
        let volumes = found.iter().map(|(name, image)| (name.clone(), image.volumes())).collect();
        let layout = Layout::plan(&model, &volumes, &settings.choices, &settings.mount)?;
        let is_lasting =
            |one: &Value| one["restart"] == "always" || one["restart"] == "unless-stopped";
        let lasting = model.services().filter(|(_, one)| is_lasting(one));
        let mut project = Self {
            docker,
            name: model.name().to_owned(),
            files: model.files.clone(),
            original_file: original_file.map(Path::to_owned),
            guard_directory: guard_directory(&settings.name),
            cgroup,
            images: names,
            lasting: lasting.map(|(name, _)| name.clone()).collect(),
            required: Vec::new(),
            stop_timeout: model.stop_timeout(),
            override_file: layout.override_file(|place| settings.data().join(&place.directory)),
        };
        let is_foreign = |path: &&PathBuf| {
            path.is_absolute()
                && !layout.local_targets.contains(path)
                && !belongs_to_the_machine(path)
                && !project.directories().any(|directory| path.starts_with(directory))
        };
        project.required = layout.local.iter().filter(is_foreign).cloned().collect();
        project.confine(&model, &settings.name);
        let layout = project.find_originals(layout).await?;
        Ok((project, model, layout))
    }

    /// The restart policies stay, so Docker restarts a container that crashes. Without the permit, each start fails.
    fn confine(&mut self, model: &Model, application: &str) {
        let permit = json!({
            "type": "bind", "source": escape(&self.permit()), "target": PERMIT_TARGET,
            "read_only": true, "bind": {"create_host_path": false},
        });
        for (name, _) in model.services() {
            let service = &mut self.override_file["services"][name];
            service["cgroup_parent"] = self.cgroup.parent.clone().into();
            service["labels"] = json!({GUARDED_LABEL: application});
            push(&mut service["volumes"], permit.clone());
        }
    }

    async fn find_originals(&self, mut layout: Layout) -> Result<Layout, GuardError> {
        let unguarded = self.unguarded().await?;
        for moved in layout.moved.iter_mut().filter(|one| one.place.original.is_none()) {
            let volume = match &moved.origin {
                Origin::Directory(_) => None,
                Origin::Volume(name) => Some(name.as_str()),
                Origin::Anonymous { service, target } => {
                    let mut its = unguarded.iter().filter(|one| one.serves(service));
                    its.find_map(|one| one.source_at(target)).filter(|it| !it.starts_with('/'))
                }
            };
            let Some(volume) = volume else { continue };
            let found: Option<Value> = self.docker.get(&format!("/volumes/{volume}")).await?;
            let Some(found) = found else { continue };
            let options = &found["Options"];
            let path = match options["o"].as_str() {
                Some(flags) if flags.split(',').any(|flag| flag == "bind") => &options["device"],
                None if found["Driver"] == "local" => &found["Mountpoint"],
                _ => &Value::Null,
            };
            let elsewhere = || {
                GuardError::Input(format!(
                    "cannot replicate {}, because its files are not on this machine's disk; give --local",
                    moved.place.label
                ))
            };
            moved.place.original = Some(path.as_str().ok_or_else(elsewhere)?.into());
        }
        Ok(layout)
    }

    fn user_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.files.first().into_iter().chain(&self.original_file)
    }

    fn directories(&self) -> impl Iterator<Item = &Path> {
        self.user_files().filter_map(|file| file.parent())
    }

    fn permit(&self) -> PathBuf {
        self.guard_directory.join(PERMIT_FILE)
    }

    fn override_path(&self) -> PathBuf {
        Path::new(OVERRIDES).join(format!("{}.yaml", self.name))
    }

    /// The command `docker compose` for the guarded project.
    pub fn compose(&self) -> Command {
        let mut command = compose(&[&self.files[..], &[self.override_path()]].concat());
        command.arg(format!("--project-name={}", self.name));
        command
    }

    /// Blocks.
    pub fn install(&self) -> io::Result<()> {
        self.cgroup.create()?;
        DirBuilder::new().recursive(true).mode(0o755).create(OVERRIDES)?;
        // Users of the group `docker` read it too. It has only paths.
        fs::write(self.override_path(), serde_json::to_vec_pretty(&self.override_file)?)?;
        fs::set_permissions(self.override_path(), fs::Permissions::from_mode(0o644))?;
        for link in self.user_files().filter_map(|file| override_link(file)) {
            // Without the link, `docker compose up` starts unguarded containers, which the guard then stops.
            let _ = fs::remove_file(&link);
            let _ = symlink(self.override_path(), &link);
        }
        Ok(())
    }

    /// Removes what the guards of a project have left. The volumes on the mount keep their files. Blocks.
    pub fn uninstall(name: &str, user_file: &Path) -> io::Result<()> {
        // They may be missing.
        let _ = override_link(user_file).map(fs::remove_file);
        let _ = fs::remove_file(Path::new(OVERRIDES).join(format!("{name}.yaml")));
        let project = format!("--filter=label=com.docker.compose.project={name}");
        let guarded = format!("--filter=label={GUARDED_LABEL}");
        let containers = match docker(&["ps", "--all", "--quiet", &project, &guarded]) {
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

    /// Lets containers start. Blocks.
    pub fn open(&self) -> io::Result<()> {
        self.cgroup.open()?;
        fs::write(self.permit(), "")
    }

    /// Rule 81. Blocks.
    pub fn kill(&self) {
        // It may be missing.
        let _ = fs::remove_file(self.permit());
        self.cgroup.kill();
    }

    pub fn processes(&self) -> Vec<u32> {
        cgroup::processes(&self.cgroup.path())
    }

    /// Fails if the project could not start here now. With `data`, that includes images that are too old for it.
    pub async fn check(&self, data: Option<PathBuf>) -> Result<Images, GuardError> {
        let found = images::find_all(&self.docker, &self.images).await?;
        let required = self.required.clone();
        let check = move || {
            if let Some(path) = required.iter().find(|path| !path.exists()) {
                let path = path.display();
                return Err(GuardError::Obstacle(format!("it lacks {path}; create or mount it")));
            }
            data.iter().try_for_each(|data| images::check_age(&found, data))?;
            Ok(found)
        };
        let checked = tokio::task::spawn_blocking(check).await;
        checked.map_err(|error| GuardError::system("check the images")(error.into()))?
    }

    /// Blocks.
    pub fn record(images: &Images, data: &Path) -> io::Result<()> {
        images::record(images, data)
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

    /// Fails if the running containers were started with options that make them another project than this one.
    pub async fn check_as_started(&self, layout: &Layout) -> Result<(), GuardError> {
        let directory = self.directories().next().unwrap_or(Path::new("/")).to_string_lossy();
        let all = containers::list(&self.docker, "project.working_dir", &directory).await?;
        // Stopped containers count only if they may be all that is left of the project.
        let has_own = all.iter().any(|one| one.label("project") == self.name);
        let counts = |one: &&Container| one.is_running() || !has_own;
        for one in all.iter().filter(counts).filter(|one| one.serves(one.service())) {
            let is_elsewhere = |moved: &&Moved| {
                let source = one.source_at(&unescape(&moved.entry["target"]));
                moved.service == one.service()
                    && source.is_some_and(|source| match &moved.origin {
                        Origin::Directory(path) => normalize(source.as_ref()) != *path,
                        Origin::Volume(name) => source != name,
                        Origin::Anonymous { .. } => false,
                    })
            };
            let (name, service) = (one.label("project"), one.service());
            let mut files = one.label("project.config_files").split(',').map(Path::new);
            let why = if name != self.name {
                format!("under the name {name}; put COMPOSE_PROJECT_NAME={name} into its .env")
            } else if let Some(file) =
                files.find(|it| it.is_file() && !self.files.iter().any(|own| own == it))
            {
                format!("with {} too; give --compose for each of its files", file.display())
            } else if !self.images.contains_key(service) {
                format!(
                    "with the service {service}; remove that container, or put its profile into COMPOSE_PROFILES in .env"
                )
            } else if let Some(moved) = layout.moved.iter().find(is_elsewhere) {
                format!(
                    "with other data than {}; put its variables into .env, and run docker compose up",
                    moved.place.label
                )
            } else {
                continue;
            };
            return Err(GuardError::Input(format!("the project runs {why}")));
        }
        Ok(())
    }

    pub async fn runs_unguarded(&self) -> Result<bool, GuardError> {
        Ok(self.unguarded().await?.iter().any(Container::is_running))
    }

    /// Stops the unguarded containers, and returns the services of those that ran. With `even_stopped`, the others also
    /// lose their restart policy.
    pub async fn retire_unguarded(&self, even_stopped: bool) -> Result<Vec<String>, GuardError> {
        let mut ran = Vec::new();
        for container in self.unguarded().await? {
            if container.is_running() || even_stopped {
                container.retire(&self.docker).await?;
            }
            ran.extend(container.is_running().then(|| container.service().to_owned()));
        }
        Ok(ran)
    }

    /// With `is_probed`, the user's own health check replaces those of the containers and their ports.
    pub async fn condition(&self, is_starting: bool, is_probed: bool) -> Condition {
        if self.processes().is_empty() {
            return Condition::Down("no container is running".to_owned());
        }
        let all = match containers::list(&self.docker, "project", &self.name).await {
            Ok(all) => all,
            Err(error) => return Condition::Unknown(error.to_string()),
        };
        for service in self.images.keys() {
            let its = || all.iter().filter(|one| one.is_guarded() && one.serves(service));
            if its().next().is_none() {
                return Condition::Down(format!("{service} has no container"));
            }
            for one in its().filter(|one| !one.has_succeeded() || self.lasting.contains(service)) {
                let ports = one.published();
                let is_unready = if is_starting && !ports.is_empty() {
                    first_in_use(&ports).await.is_none()
                } else {
                    is_starting && one.status.ends_with("(health: starting)")
                };
                let is_unhealthy = one.status.ends_with("(unhealthy)");
                if !one.is_running() || (is_unhealthy && !is_probed) {
                    return Condition::Down(format!("{service}: {}", one.status));
                } else if is_unready && !is_probed {
                    return Condition::Down(format!("{service} does not answer yet"));
                }
            }
        }
        Condition::Up
    }
}
