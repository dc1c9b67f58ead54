//! Decides for each volume of a Compose project whether it moves to the replicated mount or stays on each machine.
//!
//! After a failover, the project finds only what is on the mount. The user decides with `--replicate` and `--local`
//! (the [`Choices`]). Without a choice, these defaults apply:
//!
//! | Volume | Default |
//! |---|---|
//! | A bind mount below a directory that moves | moves |
//! | A writable bind of a directory inside the project | moves |
//! | A writable bind of a directory outside the project | undecided; stays if it is for devices, logs or caches |
//! | A writable bind of a single database file | error |
//! | Any other bind mount | stays |
//! | A named volume without a driver or options, unless it is external | moves |
//! | Any other named volume | undecided; stays if it is read-only or a tmpfs |
//! | An anonymous volume | moves |
//!
//! [`Layout::plan`] fails while any volume is *undecided*, and lists those for the user. Each moved volume becomes a
//! [`Place`], a directory inside the application's directory on the mount.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use super::config::{Resource, Service, Text, Volume, VolumeKind};
use super::layout::{Layout, Moved, Origin, PROJECT_DIRECTORY};
use super::model::Model;
use super::service_checks::{check_confinable, service_notes};
use crate::error::GuardError;
use crate::gaps::is_database;
use crate::places::{Choices, Place, is_machine_specific, normalize, refuse_undecided};

/// What becomes of one volume.
enum Decision {
    Move,
    Stay,
    /// It may hold data, so the user has to choose.
    Undecided,
}

/// Builds a [`Layout`], one volume after the other.
struct Planner<'a> {
    model: &'a Model,
    choices: &'a Choices,
    /// The sources of the bind mounts that are replicated. None is inside another one.
    replicated_binds: BTreeSet<PathBuf>,
    /// The writable paths and volumes about which the user still has to decide.
    undecided: BTreeSet<PathBuf>,
    layout: Layout,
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
        let replicated_binds = replicated_bind_sources(model, choices);
        // This refuses a path that cannot be replicated, such as a directory of the system.
        choices.check(&replicated_binds.iter().map(PathBuf::as_path).collect::<Vec<_>>(), mount)?;

        let mut planner = Planner {
            model,
            choices,
            replicated_binds,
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
}

/// Whether the source of a bind mount is a directory. Docker creates a missing source as one.
fn is_directory_or_missing(source: &Path) -> bool {
    fs::metadata(source).map_or(true, |metadata| metadata.is_dir())
}

/// The outermost sources of the bind mounts that move: writable directories in the project, and paths of `--replicate`.
fn replicated_bind_sources(model: &Model, choices: &Choices) -> BTreeSet<PathBuf> {
    let mut sources = BTreeSet::new();
    for (_, entry) in model.config.mounts() {
        let Some(source) = entry.bind_source() else { continue };
        if choices.is_local(&source) {
            continue;
        }
        let moves_by_default = !entry.read_only
            && source.starts_with(model.directory())
            && is_directory_or_missing(&source);
        if moves_by_default || choices.is_replicated(&source) {
            sources.insert(source);
        }
    }
    let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|it| sources.contains(it));
    sources.iter().filter(is_outermost).cloned().collect()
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
        self.layout.notes.extend(service_notes(name, service));
        Ok(())
    }

    /// Notes that a volume moves to the mount.
    fn move_to_mount(&mut self, service: &str, entry: Volume, place: Place, origin: Origin) {
        self.layout.moved.push(Moved { service: service.to_owned(), entry, place, origin });
    }

    /// Notes that a volume stays on each machine. `source` is its path or its name. If the user has asked for that, its
    /// path in the container is noted too.
    fn keep_local(&mut self, entry: &Volume, source: PathBuf) {
        if self.choices.is_local(&source) {
            self.layout.local_targets.push(entry.target.path());
        }
        self.layout.local.insert(source);
    }

    /// Decides about a bind mount of `source`. `may_hold_data` says that it is writable, and is not `--local`.
    fn decide_bind(&self, source: &Path, may_hold_data: bool) -> Result<Decision, GuardError> {
        // A database may move together with its directory, but not alone, because its journal would stay behind.
        if source.ancestors().skip(1).any(|above| self.replicated_binds.contains(above)) {
            return Ok(Decision::Move);
        }
        if may_hold_data && is_database(source) {
            return Err(GuardError::Input(format!(
                "{} is a database that is bound by itself; bind its directory, or give --local to leave it on each machine",
                source.display()
            )));
        }
        if self.replicated_binds.contains(source) {
            return Ok(Decision::Move);
        }
        let needs_choice = may_hold_data
            && !source.starts_with(self.model.directory())
            && is_directory_or_missing(source)
            && !is_machine_specific(source);
        Ok(if needs_choice { Decision::Undecided } else { Decision::Stay })
    }

    /// Adds a bind mount of the path `source` to the layout.
    fn plan_bind(
        &mut self,
        service: &str,
        entry: &Volume,
        source: PathBuf,
    ) -> Result<(), GuardError> {
        let path_in_project = source.strip_prefix(self.model.directory()).ok();
        let may_hold_data = !entry.read_only && !self.choices.is_local(&source);
        match self.decide_bind(&source, may_hold_data)? {
            Decision::Move => {
                let mut place = self.choices.place_of(&source);
                if let Some(relative) = path_in_project {
                    place.path_on_mount =
                        Path::new(PROJECT_DIRECTORY).join(relative).components().collect();
                    if place.is_file {
                        self.layout.notes.push(format!(
                        "{service} may write {}, so that is data, which git cannot replace; if it only reads it, add :ro",
                        source.display()
                    ));
                    }
                }
                self.move_to_mount(service, entry.clone(), place, Origin::Directory(source));
            }
            Decision::Undecided => {
                self.undecided.insert(source.clone());
                self.keep_local(entry, source);
            }
            Decision::Stay => {
                if may_hold_data && path_in_project.is_some() {
                    self.layout.notes.push(format!(
                    "what {service} writes to {0} is not replicated; give --replicate {0} if that matters",
                    source.display()
                ));
                }
                self.keep_local(entry, source);
            }
        }
        Ok(())
    }

    /// Decides about the named volume that the Compose file declares as `key`.
    fn decide_named_volume(
        &self,
        key: &str,
        volume: &Resource,
        entry: &Volume,
    ) -> Result<Decision, GuardError> {
        let has_driver = volume.driver.as_ref().is_some_and(|driver| driver != "local");
        let is_plain = !has_driver && volume.driver_opts.is_empty();
        // The options of the local driver can make a volume a bind mount of this directory.
        let is_on_local_disk = is_plain || (!has_driver && volume.bound_directory().is_some());
        let is_chosen_to_move = self.choices.is_replicated(key.as_ref());
        if is_chosen_to_move && !is_on_local_disk {
            return Err(GuardError::Input(format!(
                "cannot replicate the volume {key}, because its files are not on this machine's disk; give --local {key}"
            )));
        }
        let is_tmpfs = volume.driver_opts.get("type").is_some_and(|it| it.escaped() == "tmpfs");
        Ok(if self.choices.is_local(key.as_ref()) {
            Decision::Stay
        } else if is_chosen_to_move || (is_plain && !volume.external) {
            Decision::Move
        } else if entry.read_only || is_tmpfs {
            Decision::Stay
        } else {
            Decision::Undecided
        })
    }

    /// Adds the named volume that the Compose file declares as `key` to the layout.
    fn plan_named_volume(
        &mut self,
        service: &str,
        entry: &Volume,
        key: &str,
    ) -> Result<(), GuardError> {
        let volume = self.model.config.volumes.get(key).cloned().unwrap_or_default();
        match self.decide_named_volume(key, &volume, entry)? {
            Decision::Move => {
                let place = Place {
                    usual_path: volume.bound_directory(),
                    ..Place::new(format!("the volume {key}"), Path::new("volumes").join(key))
                };
                let name = volume.name.unwrap_or_else(|| key.to_owned());
                self.move_to_mount(service, entry.clone(), place, Origin::Volume(name));
            }
            Decision::Undecided => {
                self.undecided.insert(key.into());
                self.keep_local(entry, key.into());
            }
            Decision::Stay => self.keep_local(entry, key.into()),
        }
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
            self.layout.local_anonymous_volumes.insert(target.clone());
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
            // A named volume is recognised by its directory on the mount.
            let volume = Path::new("volumes").join(choice);
            self.layout.moved.iter().any(|one| match &one.origin {
                Origin::Directory(source) => source.starts_with(choice),
                _ => one.place.path_on_mount == volume,
            })
        };
        let mut replicate = self.choices.replicate.iter();
        let unmatched_replicate = replicate.find(|choice| !is_used(choice));
        let unmatched_local = self
            .choices
            .local
            .iter()
            .find(|name| name.is_relative() && !self.layout.local.contains(*name));
        let Some(unmatched) = unmatched_replicate.or(unmatched_local) else { return Ok(()) };
        Err(GuardError::Input(format!(
            "no service has the volume {}, and no container here has files there; write a directory with a slash, as in ./data",
            unmatched.display()
        )))
    }
}
