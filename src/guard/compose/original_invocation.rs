//! Finds the options of `docker compose` with which the user has started a project, so that `litefs-py app add` can take
//! it over as it runs. The labels of the containers have the files and the name. The profiles have to be guessed.
//!
//! An [`Invocation`] is a set of those options. [`ProjectContainers::invocation`] starts from the ones that the user has
//! given, finds the project's containers, reads their labels ([`with_labels_of`]), and guesses ([`profiles_for`]).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::config::Config;
use super::containers::{self, Container};
use super::docker::Docker;
use super::model::{Invocation, Model, is_generated};
use super::started::ProjectContainers;
use crate::error::GuardError;
use crate::observation::list;

/// Guesses the profiles with which the `running` services were started.
///
/// Any profile of a service may have started it, or its name alone (Compose specification, "Profiles"). So for each
/// running service, this takes the profile that has the fewest services which are not running. Returns these profiles,
/// and those of their services that have to be left out because they were never `created`.
fn profiles_for(
    config: &Config,
    running: &BTreeSet<&str>,
    created: &BTreeSet<String>,
) -> (BTreeSet<String>, BTreeSet<String>) {
    let members = |profile: &String| {
        let services =
            config.services.iter().filter(|(_, service)| service.profiles.contains(profile));
        services.map(|(name, _)| name.clone()).collect::<Vec<_>>()
    };
    let count_not_running = |profile: &&String| {
        members(profile).iter().filter(|name| !running.contains(name.as_str())).count()
    };
    let profiles: BTreeSet<_> = running
        .iter()
        .filter_map(|name| config.services.get(*name))
        .filter_map(|service| service.profiles.iter().min_by_key(count_not_running).cloned())
        .collect();
    let left_out =
        profiles.iter().flat_map(members).filter(|name| !created.contains(name)).collect();
    (profiles, left_out)
}

/// Takes the name and the files from the labels of a `container`. `expanded` is `given` with Compose's default files.
fn with_labels_of(container: &Container, given: &Invocation, expanded: &Invocation) -> Invocation {
    // This leaves out the files that are gone, and the override file that litefs-py generates.
    let files_in_label = |label| -> Vec<_> {
        container
            .listed_paths(label)
            .filter(|file| file.is_file() && !is_generated(file))
            .map(Path::to_owned)
            .collect()
    };
    let mut completed =
        Invocation { name: Some(container.label("project").to_owned()), ..given.clone() };
    // A label is used only if the user has given no list, and if it differs from what Compose loads by itself.
    let files = files_in_label("project.config_files");
    let has_only_main_file = given.files.len() == 1;
    if has_only_main_file && files.iter().any(|file| !expanded.files.contains(file)) {
        completed.files = files;
    }
    let env_files = files_in_label("project.environment_file");
    if given.env_files.is_empty() && env_files != [expanded.directory().join(".env")] {
        completed.env_files = env_files;
    }
    completed
}

impl ProjectContainers {
    /// Completes the options of `docker compose` that the user has `given` by the files, profiles and name with which
    /// the project was really started. Compose notes the files and the name in the labels `com.docker.compose.*` of the
    /// containers. If there is no container, the result is `given`.
    pub async fn invocation(docker: &Docker, given: &Invocation) -> Result<Invocation, GuardError> {
        // The project's containers are those with the same directory and the same first file. `expanded` also has the
        // files that Compose loads by itself, such as `compose.override.yaml`.
        let expanded = given.expanded()?;
        let mut containers = containers::list(
            docker,
            "project.working_dir",
            &expanded.directory().to_string_lossy(),
        )
        .await?;
        let first_file = expanded.files.first().map(PathBuf::as_path);
        containers.retain(|container| {
            !container.is_one_off()
                && container.listed_paths("project.config_files").next() == first_file
        });
        let created: BTreeSet<_> =
            containers.iter().map(|container| container.service().to_owned()).collect();
        // Stopped containers count only if they are all that is left of the project.
        if containers.iter().any(Container::is_running) {
            containers.retain(Container::is_running);
        }
        let names: BTreeSet<_> =
            containers.iter().map(|container| container.label("project")).collect();
        if names.len() > 1 {
            return Err(GuardError::Input(format!(
                "the file has been started as the projects {}; give each of them a directory of its own",
                list(names)
            )));
        }

        // The name and the files come from the newest container, which Docker lists first.
        let Some(newest) = containers.first() else { return Ok(given.clone()) };
        let mut completed = with_labels_of(newest, given, &expanded);

        // The profiles are guessed from the configuration with all profiles on. Reading that fails if an unused profile
        // is not valid, and the given profiles stay then.
        let every_profile = Invocation { profiles: ["*".to_owned()].into(), ..completed.clone() };
        if let Ok(Model { config, .. }) = Model::read(&every_profile).await {
            let running = containers
                .iter()
                .filter(|container| container.is_running())
                .map(Container::service);
            (completed.profiles, completed.left_out) =
                profiles_for(&config, &running.collect(), &created);
        }
        Ok(completed)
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
