//! Describes which volumes of a Compose project move to the replicated mount, and which stay on each machine.
//!
//! After a failover, the project finds only what is on the mount. A volume that stays is called *local*. Each moved
//! volume becomes a [`Place`], a directory inside the application's directory on the mount.
//!
//! [`Layout::plan`] makes the decisions, and [`Layout::override_file`] writes them down as a Compose file that overrides
//! the user's.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

use super::config::{Bind, Config, Resource, Text, Volume};
use crate::places::{ContainerPath, Place, outermost};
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
    /// The volumes that stay: a bind mount by its source, a named volume by its name, and an anonymous one by its target.
    pub local: BTreeSet<PathBuf>,
    /// The anonymous volumes among them, by their paths in the containers.
    pub local_anonymous_volumes: BTreeSet<PathBuf>,
    /// The mount points, inside the containers, of the volumes that the user has named with `--local`.
    pub local_targets: Vec<PathBuf>,
    /// What the user should know about the project.
    pub notes: Vec<String>,
}

impl Moved {
    /// Its path in the service's containers, if it is an anonymous volume.
    pub fn container_path(&self) -> Option<ContainerPath> {
        let Origin::Anonymous { service, target } = &self.origin else { return None };
        Some(ContainerPath { service: service.clone(), path: target.clone() })
    }
}

impl Layout {
    /// The sources of the bind mounts that stay on each machine.
    pub(super) fn local_bind_sources(&self) -> impl Iterator<Item = &PathBuf> {
        self.local.difference(&self.local_anonymous_volumes).filter(|path| path.is_absolute())
    }

    /// Whether the named volume that the Compose file declares as `key` stays on each machine.
    pub(super) fn is_local_volume(&self, key: &str) -> bool {
        self.local.contains(Path::new(key))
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
