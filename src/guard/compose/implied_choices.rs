//! Prepares a project and the user's choices for [`Layout::plan`](super::Layout::plan), which has to run afterwards.

use std::path::Path;

use super::config::{Service, Text, Volume};
use super::model::Model;
use crate::gaps::is_database;
use crate::places::{Choices, ContainerPath, is_machine_specific};

/// Whether a file is specific to one machine, or is a part of the operating system, such as `/etc/hosts`.
fn is_system_file(path: &Path) -> bool {
    is_machine_specific(path)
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
