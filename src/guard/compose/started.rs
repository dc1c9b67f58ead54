//! Lists the existing containers of a Compose project, and compares them with its files or with their successors.
//!
//! `litefs-py app add` takes over a project that the user has started. It replaces the containers by *successors*, which
//! a *guard* process supervises, and whose volumes are on the replicated mount. The successors have to behave as the
//! originals did. [`ProjectContainers`] serves these steps:
//!
//! 1. [`ProjectContainers::find`] lists the originals. The caller also reads the [`Model`] (the parsed configuration),
//!    and plans the [`Layout`] (which volumes move to the mount).
//! 2. [`ProjectContainers::check_matches_files`] makes sure that the files still describe what runs.
//! 3. [`override_file`](ProjectContainers::override_file) writes down what the originals have beyond the files, in case
//!    they have to be created again.
//! 4. [`ProjectContainers::first_difference_from_successor`] checks that the successors have the same settings.
//!
//! The guard also uses the type to find the containers' processes and ports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::config::{Config, Resource, Service, Text, Volume};
use super::containers::{self, Container};
use super::docker::Docker;
use super::images::Image;
use super::layout::{Layout, Origin};
use super::model::Model;
use crate::error::GuardError;
use crate::observation::{Port, list, listening_ports};
use crate::places::normalize;
use crate::processes::families;

/// The containers of a project's services, running or not, without those of `docker compose run`.
#[derive(Debug, Clone, Default)]
pub struct ProjectContainers(pub Vec<Container>);

/// The settings that a successor of the container has to share. Each key names a setting for an error message, and
/// each value is a text that is only compared.
fn comparable_settings(container: &Container) -> BTreeMap<String, String> {
    let settings = &container.config;
    let mut all = BTreeMap::from([
        ("the image".to_owned(), container.image.clone()),
        ("the command".to_owned(), format!("{:?} {:?}", settings.entrypoint, settings.cmd)),
        ("the user".to_owned(), settings.user.clone()),
    ]);
    all.extend(
        settings
            .variables()
            .into_iter()
            .map(|(name, value)| (format!("the variable {name}"), value.to_owned())),
    );
    let labels =
        settings.labels.iter().flatten().filter(|(name, _)| !name.starts_with("com.docker."));
    all.extend(labels.map(|(name, value)| (format!("the label {name}"), value.clone())));
    for (port, bindings) in container.host_config.port_bindings.iter().flatten() {
        let numbers: BTreeSet<_> =
            bindings.iter().flatten().map(|binding| &binding.host_port).collect();
        all.insert(format!("the port {port}"), list(numbers));
    }
    for mount in &container.mounts {
        all.insert(
            format!("the volume at {}", mount.destination.display()),
            mount.is_writable.to_string(),
        );
    }
    // Only the name of a network counts.
    all.extend(container.networks().map(|name| (format!("the network {name}"), String::new())));
    all
}

/// Describes the first setting in which a container differs from what Compose would make of the service now. Returns
/// `None` if there is none. [`Text::plain`] removes Compose's escaping of `$` from a value of the files.
fn first_difference_from_files(
    container: &Container,
    service: &Service,
    image: &Image,
) -> Option<String> {
    differing_variable(container, service, image)
        .or_else(|| differing_command_user_or_label(container, service))
        .or_else(|| differing_port(container, service))
}

/// The variables should be the image's defaults, overridden by the service's. One without a value is unset.
fn differing_variable(container: &Container, service: &Service, image: &Image) -> Option<String> {
    let defaults = image.config.clone().unwrap_or_default();
    let mut wanted_variables: BTreeMap<_, _> =
        defaults.variables().into_iter().map(|(name, value)| (name, value.to_owned())).collect();
    for (name, value) in &service.environment {
        match value {
            Some(value) => wanted_variables.insert(name, value.plain()),
            None => wanted_variables.remove(name.as_str()),
        };
    }
    let actual_variables = container.config.variables();
    // Docker adds the proxy settings of its client, and gives each container a PATH. Compose adds `DOCKER_CONFIG`.
    let is_added_by_docker = |name: &str| {
        name.to_lowercase().ends_with("_proxy")
            || name == "PATH"
            || (name == "DOCKER_CONFIG" && service.uses_api_socket())
    };
    let is_as_wanted = |name: &str| match wanted_variables.get(name) {
        Some(value) => actual_variables.get(name) == Some(&value.as_str()),
        None => is_added_by_docker(name),
    };
    let mut all_names = wanted_variables.keys().chain(actual_variables.keys());
    all_names.find(|name| !is_as_wanted(name)).map(|name| format!("the variable {name}"))
}

/// These are compared only as far as the service sets them.
fn differing_command_user_or_label(container: &Container, service: &Service) -> Option<String> {
    let actual = &container.config;
    let words_differ = |wanted: Option<&Vec<Text>>, actual: Option<&Vec<String>>| {
        wanted.is_some_and(|words| {
            !words.is_empty()
                && words.iter().map(Text::plain).ne(actual.into_iter().flatten().cloned())
        })
    };
    if words_differ(service.command.as_ref(), actual.cmd.as_ref())
        || words_differ(service.entrypoint.as_ref(), actual.entrypoint.as_ref())
    {
        return Some("the command".to_owned());
    }
    if service.user.as_ref().is_some_and(|user| user.plain() != actual.user) {
        return Some("the user".to_owned());
    }
    let actual_label = |name: &String| actual.labels.as_ref().and_then(|labels| labels.get(name));
    let (name, _) =
        service.labels.iter().find(|(name, value)| actual_label(name) != Some(&value.plain()))?;
    Some(format!("the label {name}"))
}

/// The published ports have to be the same, except those that Docker chooses (an empty number or 0).
fn differing_port(container: &Container, service: &Service) -> Option<String> {
    let bindings =
        container.host_config.port_bindings.iter().flat_map(BTreeMap::values).flatten().flatten();
    let actual_ports: BTreeSet<u16> = bindings
        .filter_map(|binding| binding.host_port.parse().ok())
        .filter(|number| *number != 0)
        .collect();
    let wanted_ports: BTreeSet<u16> =
        service.ports.iter().filter_map(|published| Some(published.port()?.number)).collect();
    actual_ports.symmetric_difference(&wanted_ports).next().map(|port| format!("the port {port}"))
}

impl ProjectContainers {
    /// Asks Docker for the containers of the project with this name.
    pub async fn find(docker: &Docker, project: &str) -> Result<Self, GuardError> {
        let mut all = containers::list(docker, "project", project).await?;
        all.retain(|one| !one.is_one_off());
        Ok(Self(all))
    }

    pub fn running(&self) -> impl Iterator<Item = &Container> {
        self.0.iter().filter(|one| one.is_running())
    }

    /// A container of this service, and a running one if there is any.
    pub fn container_of(&self, service: &str) -> Option<&Container> {
        self.0.iter().filter(|one| one.serves(service)).max_by_key(|one| one.is_running())
    }

    /// The processes of each running container, in the order of [`Self::running`]. This call blocks.
    pub fn processes(&self) -> Vec<Vec<u32>> {
        families(&self.running().map(|one| one.state.pid).collect::<Vec<_>>())
    }

    /// The ports on which each running service listens. A port in the kernel's ephemeral range counts only if its number
    /// is in `known`, or appears in the container's settings. This call blocks.
    pub fn ports(&self, known: &BTreeSet<u16>) -> BTreeMap<String, BTreeSet<Port>> {
        let ports = self.running().zip(self.processes()).map(|(container, pids)| {
            listening_ports(
                &pids,
                &container.port_numbers_in_settings().chain(known.iter().copied()).collect(),
            )
        });
        self.running().map(|container| container.service().to_owned()).zip(ports).collect()
    }

    /// Fails unless the running containers have the settings that the `model` describes, and use the very directories
    /// and volumes that the `layout` would replicate.
    pub async fn check_matches_files(
        &self,
        docker: &Docker,
        model: &Model,
        layout: &Layout,
    ) -> Result<(), GuardError> {
        for container in self.running() {
            let name = container.service();
            let Some(service) = model.config.services.get(name) else {
                return Err(GuardError::Input(format!(
                    "the project runs with the service {name}, which its files lack; remove that container, or give --compose for each file"
                )));
            };
            // `origin` is where the files say that the volume at `target` has its data.
            let has_other_source =
                |origin: &Origin, target: &Path| match (origin, container.mount_at(target)) {
                    (Origin::Directory(path), Some(mount)) => normalize(&mount.source) != *path,
                    (Origin::Volume(volume), Some(mount)) => mount.name.as_ref() != Some(volume),
                    _ => false,
                };
            // In an update, a container may be a guard's already. Its volumes are on the mount, and are not compared.
            let mut to_replicate = layout
                .moved
                .iter()
                .filter(|volume| volume.service == name && !container.has_override());
            let why = if let Some(volume) = to_replicate
                .find(|volume| has_other_source(&volume.origin, &volume.entry.target.path()))
            {
                format!("with other data than {}", volume.place.label)
            } else if let Some(image) = Image::find(docker, &container.image).await?
                && let Some(setting) = first_difference_from_files(container, service, &image)
            {
                format!("with another value for {setting} of {name} than its files give")
            } else {
                continue;
            };
            return Err(GuardError::Input(format!(
                "the project runs {why}; put its variables into .env, and run docker compose up --detach"
            )));
        }
        Ok(())
    }

    /// Describes the first setting of a running container that its successor does not have. `hostnames` has the host
    /// name that each service has to keep.
    pub fn first_difference_from_successor(
        &self,
        successors: &Self,
        hostnames: &BTreeMap<String, String>,
    ) -> Option<String> {
        self.running().find_map(|original| {
            let service = original.service();
            let Some(successor) = successors.container_of(service) else {
                return Some(format!("{service} has no container"));
            };
            let new_settings = comparable_settings(successor);
            let changed = comparable_settings(original)
                .into_iter()
                .find(|(name, value)| new_settings.get(name) != Some(value));
            let is_renamed =
                hostnames.get(service).is_some_and(|kept| *kept != successor.config.hostname);
            let what = match changed {
                Some((name, _)) => name,
                None if is_renamed => "the host name".to_owned(),
                None => return None,
            };
            Some(format!("{what} of {service} has changed"))
        })
    }

    /// A Compose file that gives new containers what these have, and what the project's files do not say: their
    /// anonymous volumes and their random host names. It also pins the ids of the images for the services in
    /// `replaced_images`, whose tags have come to name other images.
    pub fn override_file(
        &self,
        model: &Model,
        layout: &Layout,
        replaced_images: &BTreeSet<String>,
    ) -> Config {
        let mut file = Config::default();
        for (name, service) in &model.config.services {
            let Some(container) = self.container_of(name) else { continue };
            let overrides = file.services.entry(name.clone()).or_default();
            overrides.image = replaced_images.contains(name).then(|| container.image.clone());
            overrides.hostname =
                service.should_pin_hostname().then(|| container.config.hostname.clone());
            // Each anonymous volume becomes an external one, under the name that Docker has given it.
            for moved in layout.moved.iter().filter(|moved| moved.service == *name) {
                let Origin::Anonymous { target, .. } = &moved.origin else { continue };
                let Some(volume) = container.mount_at(target).and_then(|mount| mount.name.as_ref())
                else {
                    continue;
                };
                overrides
                    .volumes
                    .push(Volume { source: Some(Text::new(volume)), ..moved.entry.clone() });
                file.volumes
                    .insert(volume.clone(), Resource { external: true, ..Resource::default() });
            }
        }
        file
    }
}
