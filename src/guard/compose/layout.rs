//! Decides for each volume of a Compose project whether it moves to the replicated mount or stays on each machine.
//!
//! After a failover, the project finds only what is on the mount. A volume that stays is called *local*.
//!
//! What the project owns moves by default: writable directories inside its own directory, plain named volumes and
//! anonymous volumes. About other writable paths and volumes, the user has to decide with `--replicate` or `--local`
//! (the [`Choices`]), and [`Layout::plan`] fails until then. Each moved volume becomes a [`Place`], a directory inside
//! the application's directory on the mount. [`Layout::override_file`] writes the result down as a Compose file that
//! overrides the user's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::config::{Bind, Config, Resource, Service, Text, Volume, VolumeKind};
use super::model::Model;
use crate::error::GuardError;
use crate::gaps::is_database;
use crate::places::{
    Choices, ContainerPath, Place, belongs_to_the_machine, normalize, outermost, refuse_undecided,
};
use litefs_py_base::hex;

/// In the application's directory, the places that come from the project's own directory are below this one.
pub const PROJECT_DIRECTORY: &str = "project";

/// Where a replicated volume has its files without litefs-py.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// The source of a bind mount.
    Directory(PathBuf),
    /// A named volume, by the name that Docker knows.
    Volume(String),
    /// An anonymous volume, by its service and its path in the container.
    Anonymous { service: String, target: PathBuf },
}

/// One volume of one service that moves to the mount.
#[derive(Debug, Clone)]
pub struct Moved {
    pub service: String,
    /// The entry in the service's `volumes`.
    pub entry: Volume,
    /// Where its files are on the mount.
    pub place: Place,
    pub origin: Origin,
}

/// What becomes of each volume of a project.
#[derive(Debug, Clone, Default)]
pub struct Layout {
    /// The volumes that move to the mount, once for each service that uses them.
    pub moved: Vec<Moved>,
    /// The paths and the names of volumes that stay on each machine.
    pub local: BTreeSet<PathBuf>,
    /// The anonymous volumes among them, by their paths in the containers.
    pub anonymous: BTreeSet<PathBuf>,
    /// The paths in the containers at which they see what the user has given to `--local`.
    pub local_targets: Vec<PathBuf>,
    /// What the user should know about the project.
    pub notes: Vec<String>,
}

/// Builds a [`Layout`], one volume after the other.
struct Planner<'a> {
    model: &'a Model,
    choices: &'a Choices,
    /// The sources of the bind mounts that are replicated. None is inside another one.
    directories: BTreeSet<PathBuf>,
    /// The writable paths and volumes about which the user still has to decide.
    undecided: BTreeSet<PathBuf>,
    layout: Layout,
}

/// Whether a file that a container can write is one of the machine's own, such as `/etc/hosts`.
fn is_system_file(path: &Path) -> bool {
    belongs_to_the_machine(path)
        || path.parent() == Some(Path::new("/etc"))
        || ["/etc/ssl", "/usr", "/bin", "/sbin", "/lib"].iter().any(|it| path.starts_with(it))
}

/// Adds to `--replicate` the single files that the containers can write, such as Traefik's `acme.json`, except for
/// databases and files of the system. It also notes in `choices` which bind mounts are files.
pub fn choose_written_files(model: &Model, choices: &mut Choices) {
    for (_, entry) in model.config.mounts() {
        let Some(source) = entry.bind_source() else { continue };
        if !(choices.files.contains(&source) || source.is_file()) || choices.is_local(&source) {
            continue;
        }
        let is_project_data = source.starts_with(model.directory()) || !is_system_file(&source);
        if !entry.read_only
            && is_project_data
            && !is_database(&source)
            && !choices.is_replicated(&source)
        {
            choices.replicate.push(source.clone());
        }
        choices.files.insert(source);
    }
}

/// Gives the services an anonymous volume for each path inside their containers that the user has given to
/// `--replicate`.
pub(super) fn add_chosen_volumes(model: &mut Model, choices: &Choices) {
    for ContainerPath { service, path } in &choices.in_containers {
        if let Some(Service { volumes, .. }) = model.config.services.get_mut(service)
            && volumes.iter().all(|entry| entry.target.path() != *path)
        {
            volumes.push(Volume { target: Text::from_path(path), ..Volume::default() });
        }
    }
}

impl Moved {
    /// Its path in the service's containers, if it is an anonymous volume.
    pub fn container_path(&self) -> Option<ContainerPath> {
        let Origin::Anonymous { service, target } = &self.origin else { return None };
        Some(ContainerPath { service: service.clone(), path: target.clone() })
    }
}

impl Layout {
    /// Decides about all volumes. `image_volumes` has the paths that the image of each service declares as volumes, and
    /// `mount` is the replicated mount. Fails if a decision of the user is missing or cannot be carried out.
    pub fn plan(
        model: &Model,
        image_volumes: &BTreeMap<String, Vec<PathBuf>>,
        choices: &Choices,
        mount: &Path,
    ) -> Result<Self, GuardError> {
        // Find the bind mounts that move: the writable directories in the project, and those of `--replicate`.
        // Docker creates a missing source as a directory.
        let is_data = |path: &PathBuf| {
            path.starts_with(model.directory())
                && !choices.is_local(path)
                && fs::metadata(path).map_or(true, |metadata| metadata.is_dir())
        };
        let writable = model.config.mounts().filter(|(_, entry)| !entry.read_only);
        let in_project = writable.filter_map(|(_, entry)| entry.bind_source()).filter(is_data);
        let chosen = model.config.mounts().filter_map(|(_, entry)| entry.bind_source());
        let chosen = chosen.filter(|path| choices.is_replicated(path) && !choices.is_local(path));
        let all: BTreeSet<_> = in_project.chain(chosen).collect();
        let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|it| all.contains(it));
        let directories: BTreeSet<_> = all.iter().filter(is_outermost).cloned().collect();
        choices.check(&directories.iter().map(PathBuf::as_path).collect::<Vec<_>>(), mount)?;

        // Decide about each volume.
        let mut planner = Planner {
            model,
            choices,
            directories,
            undecided: BTreeSet::new(),
            layout: Self::default(),
        };
        for (name, service) in &model.config.services {
            let of_image = image_volumes.get(name).map_or(&[][..], Vec::as_slice);
            planner.plan_service(name, service, of_image)?;
        }
        let unset = |name| format!("the variable {name} is not set, so it is empty");
        planner.layout.notes.extend(model.unset_variables.iter().map(unset));
        planner.check_choices()?;
        // This fails if any path is undecided, and lists those for the user.
        refuse_undecided("the project", planner.undecided)?;
        Ok(planner.layout)
    }

    /// The places of the moved volumes, without those that are inside another one.
    pub fn places(&self) -> Vec<Place> {
        outermost(self.moved.iter().map(|one| one.place.clone()).collect())
    }

    /// A Compose file that takes each moved volume from the path that `path_of` gives for its place. Compose merges the
    /// volumes of a service by their targets, so these entries replace the user's.
    pub fn override_file(&self, path_of: impl Fn(&Place) -> PathBuf) -> Config {
        let mut file = Config::default();
        for Moved { service, entry, place, origin } in &self.moved {
            let mut entry = entry.clone();
            let path = Text::from_path(&path_of(place));
            if let Origin::Directory(_) = origin {
                // If the replicated mount is missing, the container's start has to fail, so Docker must not create the
                // path. Other options are dropped, such as relabelling for SELinux, whose labels the mount does not
                // store.
                let propagation = entry.bind.and_then(|bind| bind.propagation);
                entry.bind =
                    Some(Bind { create_host_path: Some(false), propagation, ..Bind::default() });
                entry.source = Some(path);
            } else {
                // It stays a volume, so that Docker fills a new one from the image. Docker never changes the options
                // of a volume, so another path needs another name.
                let name = format!("litefs-py-{}", hex(&Sha256::digest(path.escaped())[..8]));
                let options =
                    [("type", Text::new("none")), ("o", Text::new("bind")), ("device", path)];
                let driver_opts = options.map(|(key, value)| (key.to_owned(), value)).into();
                entry.source = Some(Text::new(&name));
                file.volumes.insert(name, Resource { driver_opts, ..Resource::default() });
            }
            file.services.entry(service.clone()).or_default().volumes.push(entry);
        }
        file
    }
}

/// Fails if the service would have processes or containers that the guard cannot kill. The guard is the process that
/// supervises the project, and it kills the project through its control group before another machine takes over.
fn check_confinable(name: &str, service: &Service) -> Result<(), GuardError> {
    let why = if service.cgroup_parent.is_some() {
        "cgroup_parent, but the guard needs that to kill it; remove the line"
    } else if service.pre_start.is_some() {
        // `createPreStartContainer` in Compose's `pkg/compose/pre_start.go`.
        "pre_start, whose containers the guard cannot kill; make that a service which it depends on"
    } else if service.provider.is_some() || service.models.is_some() {
        "a provider or models, which run outside its containers; remove them"
    } else {
        return Ok(());
    };
    Err(GuardError::Input(format!("the service {name} has {why}")))
}

impl Planner<'_> {
    /// Decides about the volumes of one service, including those that only its image declares, and adds notes about it.
    fn plan_service(
        &mut self,
        name: &str,
        service: &Service,
        image_volumes: &[PathBuf],
    ) -> Result<(), GuardError> {
        check_confinable(name, service)?;
        // The paths in the container at which something is mounted, so that Docker makes no anonymous volume there.
        let mut covered: Vec<PathBuf> = Vec::new();
        for entry in &service.volumes {
            covered.push(entry.target.path());
            match (entry.bind_source(), &entry.source) {
                (Some(source), _) => self.plan_bind(name, entry, source)?,
                // Other types, such as tmpfs, have nothing to replicate.
                _ if entry.kind != VolumeKind::Volume => {}
                (None, Some(volume)) => self.plan_named_volume(name, entry, volume.escaped())?,
                (None, None) => self.plan_anonymous_volume(name, service, entry.clone())?,
            }
        }
        // A `VOLUME` of the image becomes an anonymous volume, unless the path is also covered by a tmpfs, or by a
        // volume that `volumes_from` borrows from another service.
        covered.extend(
            service.tmpfs.iter().filter_map(|one| one.split(':').next()).map(PathBuf::from),
        );
        let lenders = service
            .volumes_from
            .iter()
            .filter_map(|one| self.model.config.services.get(one.split(':').next()?));
        covered.extend(lenders.flat_map(|lender| &lender.volumes).map(|entry| entry.target.path()));
        for target in image_volumes.iter().filter(|target| !covered.contains(target)) {
            self.plan_anonymous_volume(
                name,
                service,
                Volume { target: Text::from_path(target), ..Volume::default() },
            )?;
        }
        if service.privileged || service.has_docker_socket() {
            self.layout.notes.push(format!(
                "{name} controls its machine, so it can start processes that the guard does not kill"
            ));
        }
        for port in service.ports.iter().filter_map(super::config::Published::port) {
            if let Some(host) = port.ip {
                self.layout
                    .notes
                    .push(format!("{name} publishes the port {} only at {host}", port.number));
            }
        }
        Ok(())
    }

    /// Notes that a volume moves to the mount.
    fn move_to_mount(&mut self, service: &str, entry: Volume, place: Place, origin: Origin) {
        self.layout.moved.push(Moved { service: service.to_owned(), entry, place, origin });
    }

    /// Notes that a volume stays on each machine. `source` is its path or its name.
    fn keep_local(&mut self, entry: &Volume, source: PathBuf) {
        if self.choices.is_local(&source) {
            self.layout.local_targets.push(entry.target.path());
        }
        self.layout.local.insert(source);
    }

    /// Decides about a bind mount of the path `source`.
    fn plan_bind(
        &mut self,
        service: &str,
        entry: &Volume,
        source: PathBuf,
    ) -> Result<(), GuardError> {
        let path_in_project = source.strip_prefix(self.model.directory()).ok();
        let is_below_replicated =
            source.ancestors().skip(1).any(|above| self.directories.contains(above));
        // A container can write there, and the user has not said with `--local` that a failover may lose that.
        let may_hold_data = !entry.read_only && !self.choices.is_local(&source);
        if may_hold_data && !is_below_replicated && is_database(&source) {
            return Err(GuardError::Input(format!(
                "{} is a database that is bound by itself; bind its directory, or give --local to leave it on each machine",
                source.display()
            )));
        }
        if is_below_replicated || self.directories.contains(&source) {
            let mut place = self.choices.place_of(&source);
            if let Some(relative) = path_in_project {
                place.directory =
                    Path::new(PROJECT_DIRECTORY).join(relative).components().collect();
                if place.is_file {
                    self.layout.notes.push(format!(
                        "{service} may write {}, so that is data, which git cannot replace; if it only reads it, add :ro",
                        source.display()
                    ));
                }
            }
            self.move_to_mount(service, entry.clone(), place, Origin::Directory(source));
            return Ok(());
        }
        // It stays local. If it may hold data, the user has to decide about a directory outside the project, and gets a
        // note about a file inside it.
        if may_hold_data {
            let is_directory = fs::metadata(&source).map_or(true, |metadata| metadata.is_dir());
            if path_in_project.is_none() && is_directory && !belongs_to_the_machine(&source) {
                self.undecided.insert(source.clone());
            } else if path_in_project.is_some() {
                self.layout.notes.push(format!(
                    "what {service} writes to {0} is not replicated; give --replicate {0} if that matters",
                    source.display()
                ));
            }
        }
        self.keep_local(entry, source);
        Ok(())
    }

    /// Decides about the named volume that the Compose file declares as `key`.
    fn plan_named_volume(
        &mut self,
        service: &str,
        entry: &Volume,
        key: &str,
    ) -> Result<(), GuardError> {
        let volume = self.model.config.volumes.get(key).cloned().unwrap_or_default();
        let has_driver = volume.driver.as_ref().is_some_and(|driver| driver != "local");
        // The options of the local driver can make a volume a bind mount of this directory.
        let bound_directory = volume.bound_directory();
        let is_plain = !has_driver && volume.driver_opts.is_empty();
        let is_on_local_disk = is_plain || (!has_driver && bound_directory.is_some());
        let is_chosen_to_move = self.choices.is_replicated(key.as_ref());
        let is_chosen_to_stay = self.choices.is_local(key.as_ref());
        if is_chosen_to_move && !is_on_local_disk {
            return Err(GuardError::Input(format!(
                "cannot replicate the volume {key}, because its files are not on this machine's disk; give --local {key}"
            )));
        }
        let moves_by_default = is_plain && !volume.external;
        if is_chosen_to_stay || !(is_chosen_to_move || moves_by_default) {
            let is_in_memory =
                volume.driver_opts.get("type").is_some_and(|it| it.escaped() == "tmpfs");
            if !entry.read_only && !is_chosen_to_stay && !is_in_memory {
                self.undecided.insert(key.into());
            }
            self.keep_local(entry, key.into());
            return Ok(());
        }
        let place = Place {
            original: bound_directory,
            ..Place::new(format!("the volume {key}"), Path::new("volumes").join(key))
        };
        let name = volume.name.unwrap_or_else(|| key.to_owned());
        self.move_to_mount(service, entry.clone(), place, Origin::Volume(name));
        Ok(())
    }

    /// Decides about an anonymous volume of the service `name`.
    fn plan_anonymous_volume(
        &mut self,
        name: &str,
        service: &Service,
        entry: Volume,
    ) -> Result<(), GuardError> {
        let target = normalize(&entry.target.path());
        if self.choices.is_local(&target) {
            self.layout.anonymous.insert(target.clone());
            self.keep_local(&entry, target);
            return Ok(());
        }
        if service.replicas() > 1 {
            return Err(GuardError::Input(format!(
                "each container of the service {name} has a volume of its own at {0}; give --local {0}",
                target.display()
            )));
        }
        // One volume can be mounted inside another, but their files are separate. So their directories on the mount
        // must not be nested, and the whole path is escaped into one name.
        let flat = target.to_string_lossy().replace('%', "%25").replace('/', "%2F");
        let directory = Path::new("anonymous").join(name).join(flat);
        let place = Place::new(format!("the volume {} of {name}", target.display()), directory);
        let origin = Origin::Anonymous { service: name.to_owned(), target };
        self.move_to_mount(name, entry, place, origin);
        Ok(())
    }

    /// Fails for a value of `--replicate` or `--local` that matches no volume, because that is a typing error. An
    /// absolute path of `--local` is exempt, because it may be one inside a container.
    fn check_choices(&self) -> Result<(), GuardError> {
        let is_used = |choice: &&PathBuf| {
            let volume = Path::new("volumes").join(choice);
            self.layout.moved.iter().any(|one| match &one.origin {
                Origin::Directory(source) => source.starts_with(choice),
                _ => one.place.directory == volume,
            })
        };
        let is_unknown = |name: &&PathBuf| name.is_relative() && !self.layout.local.contains(*name);
        let mut unused = self.choices.replicate.iter().filter(|choice| !is_used(choice));
        let unknown = self.choices.local.iter().find(is_unknown);
        let Some(unused) = unused.next().or(unknown) else { return Ok(()) };
        Err(GuardError::Input(format!(
            "no service has the volume {}, and no container here has files there; write a directory with a slash, as in ./data",
            unused.display()
        )))
    }
}
