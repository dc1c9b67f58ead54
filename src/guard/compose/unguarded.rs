//! Deals with the containers that a project's *guard*, its supervising process, does not control.
//!
//! A container of the project is *unguarded* if it was created without the guard's own Compose file, the *override*.
//! The guard stops those. A *neighbour* belongs to none of the project's services, but may mount its data.

use std::path::Path;

use super::containers::{self, Container, Mount};
use super::project::Project;
use crate::error::GuardError;
use crate::places::Place;
use crate::tool;

/// Which unguarded containers are stopped, and lose their restart policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RetireScope {
    /// Only those that are running.
    Running,
    /// The stopped ones too, which Docker might otherwise start again.
    All,
}

impl Project {
    /// The containers that were created without the override. Fails if they are those of another project.
    pub(super) async fn unguarded(&self) -> Result<Vec<Container>, GuardError> {
        let mut all = containers::list(&self.docker, "project", &self.name).await?;
        all.retain(|one| !one.has_override());
        let real = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let is_own = |path: &Path| self.directories().any(|own| real(own) == real(path));
        match all.iter().map(Container::project_directory).find(|path| !is_own(path)) {
            Some(other) => Err(GuardError::Obstacle(format!(
                "the project in {} has the same name, {}; remove its containers, or give this one another name",
                other.display(),
                self.name
            ))),
            None => Ok(all),
        }
    }

    /// Whether a container of the project is running without the override.
    pub async fn runs_unguarded(&self) -> Result<bool, GuardError> {
        Ok(self.unguarded().await?.iter().any(Container::is_running))
    }

    /// Stops the unguarded containers, and returns the services of those that ran.
    ///
    /// `has_taken_paths` says that the guard has moved this machine's old data away from the usual paths. No container
    /// can reach old data then, so those of `docker compose run` and of services that the guard does not run are left
    /// alone.
    pub async fn retire_unguarded(
        &self,
        which: RetireScope,
        has_taken_paths: bool,
    ) -> Result<Vec<String>, GuardError> {
        let is_harmless = |one: &Container| {
            has_taken_paths && (one.is_one_off() || !self.images.contains_key(one.service()))
        };
        let mut ran = Vec::new();
        for container in self.unguarded().await?.iter().filter(|one| !is_harmless(one)) {
            if container.is_running() || which == RetireScope::All {
                container.retire(&self.docker).await?;
            }
            if container.is_running() {
                ran.push(container.service().to_owned());
            }
        }
        Ok(ran)
    }

    /// The machine's running containers that do not belong to one of the project's services.
    pub async fn neighbours(&self) -> Result<Vec<Container>, GuardError> {
        let mut all = containers::running(&self.docker).await?;
        all.retain(|one| {
            one.label("project") != self.name
                || one.is_one_off()
                || !self.images.contains_key(one.service())
        });
        Ok(all)
    }

    /// Restarts the containers outside the project that mount one of the places and are always restarted anyway, such
    /// as that of a backup. A container keeps seeing what was at a path when it started, so it would miss the data that
    /// the guard has mounted there since.
    pub async fn restart_neighbours_that_mount(&self, places: &[Place]) -> Result<(), GuardError> {
        for reader in self.neighbours().await?.iter().filter(|one| one.restarts_always()) {
            if reader
                .mounts
                .iter()
                .any(|mount| places.iter().any(|place| is_mount_of_place(mount, place)))
            {
                tracing::info!(
                    "restarting the container {}, so that it sees the data",
                    reader.name()
                );
                let mut restart = tool::command("docker");
                restart.args(["restart", &reader.id]);
                tool::output_async(restart)
                    .await
                    .map_err(GuardError::system("restart a container"))?;
            }
        }
        Ok(())
    }
}

/// Whether a container's mount is a place, or lies in it.
pub fn is_mount_of_place(mount: &Mount, place: &Place) -> bool {
    let is_its_volume = mount.name.is_some() && mount.name == place.volume;
    is_its_volume || place.usual_path.as_ref().is_some_and(|path| mount.source.starts_with(path))
}
