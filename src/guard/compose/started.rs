//! The existing containers of a Compose project, and how they differ from its files or from their successors.
//!
//! `litefs-py app add` takes over a project that the user has started, and replaces its containers by ones that a
//! *guard* supervises. Those have to behave as the originals did. [`ProjectContainers`] finds the options with which
//! the project was started, checks that the files still describe what runs, and later checks that the new containers
//! have the same settings. The guard also uses it to find the containers' processes and ports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::config::{Config, Resource, Service, Text, Volume};
use super::containers::{self, Container};
use super::docker::Docker;
use super::images::Image;
use super::layout::{Layout, Origin};
use super::model::{Invocation, Model, is_generated};
use crate::error::GuardError;
use crate::observation::{Port, list, listening_ports};
use crate::places::normalize;
use crate::processes::families;

/// The containers of a project's services, running or not, without those of `docker compose run`.
#[derive(Debug, Clone, Default)]
pub struct ProjectContainers(pub Vec<Container>);

/// The settings that a successor of the container has to share, each under its description for the user.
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
        let numbers: BTreeSet<_> = bindings.iter().flatten().map(|one| &one.host_port).collect();
        all.insert(format!("the port {port}"), list(numbers));
    }
    for mount in &container.mounts {
        all.insert(
            format!("the volume at {}", mount.destination.display()),
            mount.is_writable.to_string(),
        );
    }
    all.extend(container.networks().map(|name| (format!("the network {name}"), String::new())));
    all
}

/// Describes the first setting in which a container differs from what Compose would make of the service now. Returns
/// `None` if there is none.
fn difference(container: &Container, service: &Service, image: &Image) -> Option<String> {
    let actual = &container.config;
    let defaults = image.config.clone().unwrap_or_default();
    let mut wanted: BTreeMap<_, _> =
        defaults.variables().into_iter().map(|(name, value)| (name, value.to_owned())).collect();
    for (name, value) in &service.environment {
        match value {
            Some(value) => wanted.insert(name, value.plain()),
            None => wanted.remove(name.as_str()),
        };
    }
    let variables = actual.variables();
    // Docker adds these from the settings of its client, and gives each container a PATH.
    let is_added = |name: &str| {
        name.to_lowercase().ends_with("_proxy")
            || name == "PATH"
            || (name == "DOCKER_CONFIG" && service.uses_api_socket())
    };
    let has_value = |name: &str| {
        wanted
            .get(name)
            .map_or(is_added(name), |value| variables.get(name) == Some(&value.as_str()))
    };
    if let Some(name) = wanted.keys().chain(variables.keys()).find(|name| !has_value(name)) {
        return Some(format!("the variable {name}"));
    }
    let differs = |wanted: Option<&Vec<Text>>, actual: Option<&Vec<String>>| {
        wanted.is_some_and(|words| {
            !words.is_empty()
                && words.iter().map(Text::plain).ne(actual.into_iter().flatten().cloned())
        })
    };
    if differs(service.command.as_ref(), actual.cmd.as_ref())
        || differs(service.entrypoint.as_ref(), actual.entrypoint.as_ref())
    {
        return Some("the command".to_owned());
    }
    if service.user.as_ref().is_some_and(|user| user.plain() != actual.user) {
        return Some("the user".to_owned());
    }
    let label_of = |name: &String| actual.labels.as_ref().and_then(|all| all.get(name));
    if let Some((name, _)) =
        service.labels.iter().find(|(name, value)| label_of(name) != Some(&value.plain()))
    {
        return Some(format!("the label {name}"));
    }
    let bindings =
        container.host_config.port_bindings.iter().flat_map(BTreeMap::values).flatten().flatten();
    let bound: BTreeSet<u16> =
        bindings.filter_map(|one| one.host_port.parse().ok()).filter(|it| *it != 0).collect();
    let published: BTreeSet<u16> =
        service.ports.iter().filter_map(|one| Some(one.port()?.number)).collect();
    bound.symmetric_difference(&published).next().map(|port| format!("the port {port}"))
}

/// Guesses the profiles with which the `running` services were started, by taking for each the one with the fewest
/// services that are not running. Returns these profiles, and their services that have never been `created`, which have
/// to be left out. Any profile of a service may have started it, or its name alone (Compose specification, "Profiles").
fn profiles_for(
    config: &Config,
    running: &BTreeSet<&str>,
    created: &BTreeSet<String>,
) -> (BTreeSet<String>, BTreeSet<String>) {
    let members = |profile: &String| {
        let all = config.services.iter().filter(|(_, one)| one.profiles.contains(profile));
        all.map(|(name, _)| name.clone()).collect::<Vec<_>>()
    };
    let idle = |profile: &&String| {
        members(profile).iter().filter(|name| !running.contains(name.as_str())).count()
    };
    let services = running.iter().filter_map(|name| config.services.get(*name));
    let profiles: BTreeSet<_> =
        services.filter_map(|one| one.profiles.iter().min_by_key(idle).cloned()).collect();
    let left_out = profiles.iter().flat_map(members).filter(|it| !created.contains(it)).collect();
    (profiles, left_out)
}

impl ProjectContainers {
    /// Completes the invocation that the user has `given` by the files, profiles and name with which the project was
    /// started. Those are in the labels of its containers.
    pub async fn invocation(docker: &Docker, given: &Invocation) -> Result<Invocation, GuardError> {
        let expanded = given.expanded()?;
        let mut all = containers::list(
            docker,
            "project.working_dir",
            &expanded.directory().to_string_lossy(),
        )
        .await?;
        let first = expanded.files.first().map(PathBuf::as_path);
        all.retain(|one| {
            !one.is_one_off() && one.listed_paths("project.config_files").next() == first
        });
        let created: BTreeSet<_> = all.iter().map(|one| one.service().to_owned()).collect();
        // Stopped containers count only if they are all that is left of the project.
        if all.iter().any(Container::is_running) {
            all.retain(Container::is_running);
        }
        let names: BTreeSet<_> = all.iter().map(|one| one.label("project")).collect();
        if names.len() > 1 {
            return Err(GuardError::Input(format!(
                "the file has been started as the projects {}; give each of them a directory of its own",
                list(names)
            )));
        }
        // The engine lists the newest first.
        let Some(newest) = all.first() else { return Ok(given.clone()) };
        let existing = |label| -> Vec<_> {
            newest
                .listed_paths(label)
                .filter(|it| it.is_file() && !is_generated(it))
                .map(Path::to_owned)
                .collect()
        };
        let mut started =
            Invocation { name: Some(newest.label("project").to_owned()), ..given.clone() };
        let files = existing("project.config_files");
        if given.files.len() == 1 && files.iter().any(|file| !expanded.files.contains(file)) {
            started.files = files;
        }
        let env_files = existing("project.environment_file");
        if given.env_files.is_empty() && env_files != [expanded.directory().join(".env")] {
            started.env_files = env_files;
        }
        let every_profile = Invocation { profiles: ["*".to_owned()].into(), ..started.clone() };
        // A profile that is not in use may not even be valid.
        if let Ok(Model { config, .. }) = Model::read(&every_profile).await {
            let running = all.iter().filter(|one| one.is_running()).map(Container::service);
            (started.profiles, started.left_out) =
                profiles_for(&config, &running.collect(), &created);
        }
        Ok(started)
    }

    /// Asks the engine for the containers of the project with this name.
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

    /// The ports on which each running service listens. `known` are numbers that count even in the range of ephemeral
    /// ports. This call blocks.
    pub fn ports(&self, known: &BTreeSet<u16>) -> BTreeMap<String, BTreeSet<Port>> {
        let ports = self.running().zip(self.processes()).map(|(one, pids)| {
            listening_ports(&pids, &one.named_numbers().chain(known.iter().copied()).collect())
        });
        self.running().map(|one| one.service().to_owned()).zip(ports).collect()
    }

    /// Fails unless the running containers are what the `model` describes, with the data that the `layout` would
    /// replicate.
    pub async fn check(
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
            let is_elsewhere =
                |origin: &Origin, target: &Path| match (origin, container.mount_at(target)) {
                    (Origin::Directory(path), Some(mount)) => normalize(&mount.source) != *path,
                    (Origin::Volume(volume), Some(mount)) => mount.name.as_ref() != Some(volume),
                    _ => false,
                };
            // The guard's override has replaced these volumes.
            let mut moved =
                layout.moved.iter().filter(|one| one.service == name && !container.is_guarded());
            let why = if let Some(moved) =
                moved.find(|one| is_elsewhere(&one.origin, &one.entry.target.path()))
            {
                format!("with other data than {}", moved.place.label)
            } else if let Some(image) = Image::find(docker, &container.image).await?
                && let Some(setting) = difference(container, service, &image)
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

    /// Describes the first setting of a running container that its successor in `now` does not have. `hostnames` are
    /// the host names that the services have to keep.
    pub fn first_change(&self, now: &Self, hostnames: &BTreeMap<String, String>) -> Option<String> {
        self.running().find_map(|before| {
            let service = before.service();
            let Some(after) = now.container_of(service) else {
                return Some(format!("{service} has no container"));
            };
            let present = comparable_settings(after);
            let changed = comparable_settings(before)
                .into_iter()
                .find(|(name, value)| present.get(name) != Some(value));
            let is_renamed =
                hostnames.get(service).is_some_and(|kept| *kept != after.config.hostname);
            let what = match changed {
                Some((name, _)) => name,
                None if is_renamed => "the host name".to_owned(),
                None => return None,
            };
            Some(format!("{what} of {service} has changed"))
        })
    }

    /// A Compose file that gives new containers what these have, and what the project's files do not say: their
    /// anonymous volumes, their host names, and for the services in `replaced_images` the ids of their images.
    pub fn override_file(
        &self,
        model: &Model,
        layout: &Layout,
        replaced_images: &BTreeSet<String>,
    ) -> Config {
        let mut file = Config::default();
        for (name, service) in &model.config.services {
            let Some(container) = self.container_of(name) else { continue };
            let kept = file.services.entry(name.clone()).or_default();
            kept.image = replaced_images.contains(name).then(|| container.image.clone());
            kept.hostname = service.keeps_hostname().then(|| container.config.hostname.clone());
            for moved in layout.moved.iter().filter(|one| one.service == *name) {
                let Origin::Anonymous { target, .. } = &moved.origin else { continue };
                let Some(volume) = container.mount_at(target).and_then(|mount| mount.name.as_ref())
                else {
                    continue;
                };
                kept.volumes
                    .push(Volume { source: Some(Text::new(volume)), ..moved.entry.clone() });
                file.volumes
                    .insert(volume.clone(), Resource { external: true, ..Resource::default() });
            }
        }
        file
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_profile_starts_no_service_that_never_ran() {
        let config = serde_json::from_value(json!({"services": {
            "web": {},
            "mail": {"profiles": ["debug", "live"]},
            "reset": {"profiles": ["debug"]},
            "proxy": {"profiles": ["tools"]},
            "wipe": {"profiles": ["tools"]},
            "migrate": {"profiles": ["tools"]},
        }}))
        .unwrap();
        let created = ["web", "mail", "proxy", "migrate"].map(String::from).into();
        let (profiles, left_out) =
            profiles_for(&config, &["web", "mail", "proxy"].into(), &created);
        assert_eq!((list(profiles), list(left_out)), ("live, tools".into(), "wipe".into()));
    }
}
