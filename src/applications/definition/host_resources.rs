//! Lists the resources that an application occupies on each machine that runs it: ports, paths and Docker names.
//!
//! After a failover, any two applications can end up on one machine, so no two may use the same resource. Adding,
//! updating and cloning an application compare its [`HostResources`] with those of all others.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litefs_py_guard::compose::PROJECT_DIRECTORY;
use litefs_py_guard::compose::config::{Config, Published};
use litefs_py_guard::observation::{Observed, Port, Protocol};
use litefs_py_guard::options::Options;
use litefs_py_guard::places::HOST_DIRECTORY;

/// One thing that only one application on a machine can have.
#[derive(Debug, Clone, PartialEq, Eq)]
enum HostResource {
    /// The name of a Compose project.
    Project(String),
    Container(String),
    Volume(String),
    Port(Port),
    /// A path of the machine, with all that is below it.
    Path(PathBuf),
}

/// All that one application occupies on a machine, and the Docker networks that it joins.
#[derive(Debug, Clone, Default)]
pub struct HostResources {
    all: Vec<HostResource>,
    /// The Docker networks that a project joins. Sharing one is no collision.
    networks: BTreeSet<String>,
    /// Those among them that are marked as `external`, so that another project or the user has to create them.
    external_networks: BTreeSet<String>,
}

impl HostResource {
    fn collides_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Port(ours), Self::Port(theirs)) => ours.overlaps(theirs),
            (Self::Path(ours), Self::Path(theirs)) => {
                ours.starts_with(theirs) || theirs.starts_with(ours)
            }
            _ => self == other,
        }
    }

    /// Names the resource for a message, and says what to do about a collision.
    fn describe(&self) -> String {
        match self {
            Self::Project(name) => format!(
                "the project name {name}; give this project another one, with name: in its file"
            ),
            Self::Container(name) => format!("the container name {name}; choose another"),
            Self::Volume(name) => format!("the volume {name}; put both into one project"),
            Self::Port(port) => {
                format!("the port {port}; choose another, or bind each to its own --address")
            }
            Self::Path(path) => {
                format!("{}; give --local, or add both as one application", path.display())
            }
        }
    }
}

/// The resource from which a replicated directory comes. `place` is relative to the application's directory on the
/// mount, and its first component tells its kind:
///
/// - `host/var/lib/gitea` is the machine's `/var/lib/gitea`.
/// - `project/data` is `data` in the directory of the user's Compose files.
/// - `volumes/db` is the Docker volume with the key `db` in the Compose configuration.
fn resource_of_place(place: &Path, project: Option<(&Config, &Path)>) -> Option<HostResource> {
    if let Ok(path) = place.strip_prefix(HOST_DIRECTORY) {
        return Some(HostResource::Path(Path::new("/").join(path)));
    }
    let (config, project_directory) = project?;
    if let Ok(path) = place.strip_prefix(PROJECT_DIRECTORY) {
        return Some(HostResource::Path(project_directory.join(path)));
    }
    let key = place.strip_prefix("volumes").ok()?.to_str()?;
    config.volumes.get(key)?.name.clone().map(HostResource::Volume)
}

impl HostResources {
    /// The ports of `--listen`, on which clients connect, and of `--to`, to which they are forwarded.
    pub fn from_options(options: &Options) -> Self {
        let ports = options.listen.iter().chain(&options.to).map(|endpoint| Port {
            number: endpoint.port,
            protocol: Protocol::Tcp,
            ip: endpoint.ip(),
        });
        Self { all: ports.map(HostResource::Port).collect(), ..Self::default() }
    }

    /// Adds the names, the published ports and the networks of a Compose project.
    pub fn add_project(&mut self, config: &Config) {
        if !config.name.is_empty() {
            self.all.push(HostResource::Project(config.name.clone()));
        }
        for service in config.services.values() {
            self.all.extend(service.container_name.clone().map(HostResource::Container));
            self.all
                .extend(service.ports.iter().filter_map(Published::port).map(HostResource::Port));
        }
        for (name, network) in config
            .named_networks()
            .filter(|(name, _)| !["default", "host", "bridge", "none"].contains(&name.as_str()))
        {
            self.networks.insert(name.clone());
            if network.external {
                self.external_networks.insert(name.clone());
            }
        }
    }

    /// All resources of an application. `observed` has the ports on which it was seen listening, and `places` are its
    /// replicated directories. For a Compose project, `project` is the configuration and the directory of the user's
    /// files.
    pub(super) fn from_parts(
        options: &Options,
        observed: Option<&Observed>,
        places: &[PathBuf],
        project: Option<(&Config, &Path)>,
    ) -> Self {
        let mut resources = Self::from_options(options);
        if let Some((config, _)) = project {
            resources.add_project(config);
        }
        // A listening port is one of the machine, unless it is in a container with a network of its own.
        let is_on_host = |name: &String| {
            let service = project.and_then(|(config, _)| config.services.get(name));
            service.is_none_or(|service| service.network_mode.as_deref() == Some("host"))
        };
        for (service, ports) in observed.iter().flat_map(|observed| &observed.ports) {
            if is_on_host(service) {
                resources.all.extend(ports.iter().copied().map(HostResource::Port));
            }
        }
        resources.all.extend(places.iter().filter_map(|place| resource_of_place(place, project)));
        resources
    }

    /// Describes the first resource that the application `other` uses too.
    ///
    /// For an update, `earlier` are this application's resources before it, and those are not checked. An application
    /// that litefs-py 0.3 has added may have a collision already, and could otherwise never be updated.
    pub fn collision(&self, other: &Self, earlier: &Self) -> Option<String> {
        self.all
            .iter()
            .filter(|resource| !earlier.all.contains(resource))
            .find(|resource| other.all.iter().any(|theirs| resource.collides_with(theirs)))
            .map(HostResource::describe)
    }

    /// A network through which the containers of the two applications reach each other: both join it, and at least one
    /// has marked it as external.
    pub fn shared_network<'a>(&'a self, other: &'a Self) -> Option<&'a String> {
        let external_to_us = self.external_networks.intersection(&other.networks).next();
        external_to_us.or_else(|| other.external_networks.intersection(&self.networks).next())
    }
}
