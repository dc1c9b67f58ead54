//! Decides what becomes of each volume of a project, and writes that down as a Compose file that overrides the user's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::model::{Model, escape, items, unescape};
use crate::error::GuardError;
use crate::gaps::is_database;
use crate::places::{Choices, Place, belongs_to_the_machine, normalize, outermost, undecided};
use litefs_py_base::hex;

/// The replicated directories of the project's own directory are below this one.
pub const PROJECT_DIRECTORY: &str = "project";

/// Where a replicated volume has its files without litefs-py.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    Directory(PathBuf),
    /// The name that Docker knows.
    Volume(String),
    Anonymous {
        service: String,
        target: PathBuf,
    },
}

/// One volume of one service that moves to the mount.
#[derive(Debug, Clone)]
pub struct Moved {
    pub service: String,
    /// The entry in the service's `volumes`.
    pub(super) entry: Value,
    pub place: Place,
    pub origin: Origin,
}

#[derive(Debug, Clone, Default)]
pub struct Layout {
    pub moved: Vec<Moved>,
    /// The paths and the names of volumes that stay on each machine.
    pub local: BTreeSet<PathBuf>,
    /// Where the containers see what the user has left local.
    pub local_targets: Vec<PathBuf>,
    /// What the user should know about the project.
    pub notes: Vec<String>,
}

struct Planner<'a> {
    model: &'a Model,
    choices: &'a Choices,
    /// The directories of the machine that are replicated.
    directories: BTreeSet<PathBuf>,
    undecided: BTreeSet<String>,
    layout: Layout,
}

fn is_writable(entry: &Value) -> bool {
    entry["read_only"] != true
}

fn entries(model: &Model) -> impl Iterator<Item = (&String, &Value)> {
    model.services().flat_map(|(name, one)| items(&one["volumes"]).map(move |entry| (name, entry)))
}

pub fn bind_source(entry: &Value) -> Option<PathBuf> {
    (entry["type"] == "bind").then(|| normalize(&unescape(&entry["source"])))
}

impl Layout {
    /// `image_volumes`: the paths that the image of each service declares as volumes.
    pub fn plan(
        model: &Model,
        image_volumes: &BTreeMap<String, Vec<PathBuf>>,
        choices: &Choices,
        mount: &Path,
    ) -> Result<Self, GuardError> {
        // Docker creates a missing source as a directory.
        let is_data = |path: &PathBuf| {
            path.starts_with(model.directory())
                && !choices.is_local(path)
                && fs::metadata(path).map_or(true, |found| found.is_dir())
        };
        let writable = entries(model).filter(|(_, entry)| is_writable(entry));
        let in_project = writable.filter_map(|(_, entry)| bind_source(entry)).filter(is_data);
        let chosen = entries(model).filter_map(|(_, entry)| bind_source(entry));
        let chosen = chosen.filter(|path| choices.is_replicated(path) && !choices.is_local(path));
        let all: BTreeSet<_> = in_project.chain(chosen).collect();
        let is_outermost = |path: &&PathBuf| !path.ancestors().skip(1).any(|it| all.contains(it));
        let directories: BTreeSet<_> = all.iter().filter(is_outermost).cloned().collect();
        choices.check(&directories.iter().map(PathBuf::as_path).collect::<Vec<_>>(), mount)?;
        let (undecided_paths, layout) = Default::default();
        let mut planner =
            Planner { model, choices, directories, undecided: undecided_paths, layout };
        for (name, service) in model.services() {
            planner.service(name, service, image_volumes.get(name).map_or(&[], Vec::as_slice))?;
        }
        let unset = |name| format!("the variable {name} is not set, so it is empty");
        planner.layout.notes.extend(model.unset_variables.iter().map(unset));
        planner.check_choices()?;
        undecided("the project", &planner.undecided.into_iter().collect::<Vec<_>>())?;
        Ok(planner.layout)
    }

    pub fn places(&self) -> Vec<Place> {
        outermost(self.moved.iter().map(|one| one.place.clone()).collect())
    }

    /// A Compose file that takes the moved volumes from these paths. Compose merges the volumes of a service by their
    /// targets.
    pub fn override_file(&self, path_of: impl Fn(&Place) -> PathBuf) -> Value {
        let mut file = json!({"services": {}, "volumes": {}});
        for Moved { service, entry, place, origin } in &self.moved {
            let (mut entry, path) = (entry.clone(), escape(&path_of(place)));
            if let Origin::Directory(_) = origin {
                entry["source"] = path.into();
                // Without the mount, the start has to fail. The mount has no labels of SELinux.
                let propagation = entry["bind"]["propagation"].take();
                entry["bind"] = json!({"create_host_path": false});
                if !propagation.is_null() {
                    entry["bind"]["propagation"] = propagation;
                }
            } else {
                // It stays a volume, so that Docker fills a new one from the image. Docker never changes the options
                // of a volume, so another path needs another name.
                let name = format!("litefs-py-{}", hex(&Sha256::digest(&path)[..8]));
                file["volumes"][&name] =
                    json!({"driver_opts": {"type": "none", "o": "bind", "device": path}});
                entry["source"] = name.into();
            }
            push(&mut file["services"][service]["volumes"], entry);
        }
        file
    }
}

pub fn push(list: &mut Value, item: Value) {
    match list.as_array_mut() {
        Some(items) => items.push(item),
        None => *list = json!([item]),
    }
}

impl Planner<'_> {
    fn service(
        &mut self,
        name: &str,
        service: &Value,
        image_volumes: &[PathBuf],
    ) -> Result<(), GuardError> {
        if !service["cgroup_parent"].is_null() {
            return Err(GuardError::Input(format!(
                "the service {name} has cgroup_parent, but the guard needs that to kill it; remove the line"
            )));
        }
        let mut covered: Vec<PathBuf> = Vec::new();
        for entry in items(&service["volumes"]) {
            covered.push(unescape(&entry["target"]));
            match (bind_source(entry), entry["source"].as_str()) {
                (Some(source), _) => self.bind(name, entry, source)?,
                _ if entry["type"] != "volume" => {}
                (None, Some(volume)) => self.volume(name, entry, volume)?,
                (None, None) => self.anonymous(name, entry.clone())?,
            }
        }
        let in_memory = items(&service["tmpfs"]).filter_map(Value::as_str);
        covered.extend(in_memory.filter_map(|one| one.split(':').next()).map(PathBuf::from));
        let lenders =
            items(&service["volumes_from"]).filter_map(|one| one.as_str()?.split(':').next());
        let lent =
            lenders.flat_map(|lender| items(&self.model.json["services"][lender]["volumes"]));
        covered.extend(lent.map(|entry| unescape(&entry["target"])));
        for target in image_volumes.iter().filter(|target| !covered.contains(target)) {
            self.anonymous(name, json!({"type": "volume", "target": escape(target)}))?;
        }
        self.note(name, service);
        Ok(())
    }

    fn add(&mut self, service: &str, entry: Value, place: Place, origin: Origin) {
        self.layout.moved.push(Moved { service: service.to_owned(), entry, place, origin });
    }

    fn leave(&mut self, entry: &Value, source: PathBuf) {
        if self.choices.is_local(&source) {
            self.layout.local_targets.push(unescape(&entry["target"]));
        }
        self.layout.local.insert(source);
    }

    fn bind(&mut self, service: &str, entry: &Value, source: PathBuf) -> Result<(), GuardError> {
        let within = source.strip_prefix(self.model.directory()).ok();
        if self.directories.iter().any(|directory| source.starts_with(directory)) {
            let mut place = Place::of_host(&source);
            if let Some(within) = within {
                place.directory = Path::new(PROJECT_DIRECTORY).join(within).components().collect();
            }
            self.add(service, entry.clone(), place, Origin::Directory(source));
            return Ok(());
        }
        if is_writable(entry) && !self.choices.is_local(&source) {
            if is_database(&source) {
                return Err(GuardError::Input(format!(
                    "{} is a database that is bound by itself; bind its directory, or give --local to leave it on each machine",
                    source.display()
                )));
            }
            let is_directory = fs::metadata(&source).map_or(true, |found| found.is_dir());
            if within.is_none() && is_directory && !belongs_to_the_machine(&source) {
                self.undecided.insert(source.display().to_string());
            } else if within.is_some() {
                self.layout.notes.push(format!(
                    "{} is a single file, so what {service} writes to it is not replicated; bind its directory if that matters",
                    source.display()
                ));
            }
        }
        self.leave(entry, source);
        Ok(())
    }

    fn volume(&mut self, service: &str, entry: &Value, key: &str) -> Result<(), GuardError> {
        let volume = &self.model.json["volumes"][key];
        let name = volume["name"].as_str().unwrap_or(key);
        let has_driver = volume["driver"].as_str().is_some_and(|driver| driver != "local");
        let (options, is_external) = (&volume["driver_opts"], volume["external"] == true);
        let is_bind = options["o"].as_str().is_some_and(|it| it.split(',').any(|it| it == "bind"));
        let is_plain = !has_driver && options.as_object().is_none_or(serde_json::Map::is_empty);
        let is_chosen = self.choices.is_replicated(key.as_ref());
        if is_chosen && (has_driver || !(is_plain || is_bind)) {
            return Err(GuardError::Input(format!(
                "cannot replicate the volume {key}, because its files are not on this machine's disk; give --local {key}"
            )));
        }
        if self.choices.is_local(key.as_ref()) || !(is_chosen || (is_plain && !is_external)) {
            let is_decided = self.choices.is_local(key.as_ref()) || options["type"] == "tmpfs";
            if is_writable(entry) && !is_decided {
                self.undecided.insert(key.to_owned());
            }
            self.leave(entry, key.into());
            return Ok(());
        }
        let directory = Path::new("volumes").join(key);
        let original = is_bind.then(|| unescape(&options["device"]));
        let place = Place { label: format!("the volume {key}"), directory, original };
        self.add(service, entry.clone(), place, Origin::Volume(name.to_owned()));
        Ok(())
    }

    fn anonymous(&mut self, service: &str, entry: Value) -> Result<(), GuardError> {
        let target = normalize(&unescape(&entry["target"]));
        if self.choices.is_local(&target) {
            self.leave(&entry, target);
            return Ok(());
        }
        if self.model.replicas(service) > 1 {
            return Err(GuardError::Input(format!(
                "each container of the service {service} has a volume of its own at {0}; give --local {0}",
                target.display()
            )));
        }
        // One volume can be mounted inside another, but their files are separate.
        let flat = target.to_string_lossy().replace('%', "%25").replace('/', "%2F");
        let directory = Path::new("anonymous").join(service).join(flat);
        let label = format!("the volume {} of {service}", target.display());
        let origin = Origin::Anonymous { service: service.to_owned(), target };
        self.add(service, entry, Place { label, directory, original: None }, origin);
        Ok(())
    }

    fn note(&mut self, name: &str, service: &Value) {
        let mut sources = items(&service["volumes"]).filter_map(bind_source);
        if service["privileged"] == true || sources.any(|source| source.ends_with("docker.sock")) {
            self.layout.notes.push(format!(
                "{name} controls its machine, so it can start processes that the guard does not kill"
            ));
        }
        if items(&service["devices"]).next().is_some() {
            self.layout
                .notes
                .push(format!("{name} uses devices, which each machine needs to have"));
        }
        for port in items(&service["ports"]) {
            let host = port["host_ip"].as_str().filter(|ip| !["0.0.0.0", "::"].contains(ip));
            if let (Some(host), Some(number)) = (host, port["published"].as_str()) {
                self.layout
                    .notes
                    .push(format!("{name} publishes the port {number} only at {host}"));
            }
        }
    }

    /// A choice that names nothing is a typing error. Only a path of `--local` may be one inside a container.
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
        unused.next().or(self.choices.local.iter().find(is_unknown)).map_or(Ok(()), |unused| {
            Err(GuardError::Input(format!(
                "no service has the volume {}; write a directory with a slash, as in ./data",
                unused.display()
            )))
        })
    }
}
