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
    /// The networks of a project, and those among them that it expects somebody else to provide.
    networks: BTreeSet<String>,
    external_networks: BTreeSet<String>,
}

impl HostResource {
    fn collides_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Port(own), Self::Port(its)) => own.overlaps(its),
            (Self::Path(own), Self::Path(its)) => own.starts_with(its) || its.starts_with(own),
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

impl HostResources {
    /// The ports of `--listen` and `--to`.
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
        self.all
            .extend((!config.name.is_empty()).then(|| HostResource::Project(config.name.clone())));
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
            self.external_networks.extend(network.external.then(|| name.clone()));
        }
    }

    /// The resources of an application with these options, observed ports and replicated paths. `places` are relative
    /// to its directory on the mount. `project` is its Compose configuration, with the directory of the user's files.
    pub(super) fn from_parts(
        options: &Options,
        observed: Option<&Observed>,
        places: &[PathBuf],
        project: Option<(&Config, &Path)>,
    ) -> Self {
        let mut claims = Self::from_options(options);
        if let Some((config, _)) = project {
            claims.add_project(config);
        }
        // A container with a network of its own takes only the ports that it publishes.
        let is_on_host = |service: &String| {
            let its = project.and_then(|(config, _)| config.services.get(service));
            its.is_none_or(|it| it.network_mode.as_deref() == Some("host"))
        };
        let observed =
            observed.iter().flat_map(|it| &it.ports).filter(|(service, _)| is_on_host(service));
        claims.all.extend(observed.flat_map(|(_, ports)| ports).copied().map(HostResource::Port));
        for place in places {
            let of_host = place
                .strip_prefix(HOST_DIRECTORY)
                .ok()
                .map(|path| HostResource::Path(Path::new("/").join(path)));
            let of_project = project.and_then(|(config, directory)| {
                match place.strip_prefix(PROJECT_DIRECTORY) {
                    Ok(within) => Some(HostResource::Path(directory.join(within))),
                    Err(_) => Some(HostResource::Volume(
                        config
                            .volumes
                            .get(place.strip_prefix("volumes").ok()?.to_str()?)?
                            .name
                            .clone()?,
                    )),
                }
            });
            claims.all.extend(of_host.or(of_project));
        }
        claims
    }

    /// Describes the first resource that `other` uses too. Those that this application's `earlier` definition had are
    /// ignored, so that an application of version 0.3 can be updated.
    pub fn collision(&self, other: &Self, earlier: &Self) -> Option<String> {
        let new = self.all.iter().filter(|resource| !earlier.all.contains(resource));
        new.into_iter()
            .find(|resource| other.all.iter().any(|its| resource.collides_with(its)))
            .map(HostResource::describe)
    }

    /// A network through which the containers of the two reach each other.
    pub fn shared_network<'a>(&'a self, other: &'a Self) -> Option<&'a String> {
        let mut own = self.external_networks.intersection(&other.networks);
        own.next().or_else(|| other.external_networks.intersection(&self.networks).next())
    }
}
