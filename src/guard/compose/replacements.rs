//! Notices when somebody replaces the containers of an added Compose project, with `docker compose up` or an updater
//! such as Watchtower.
//!
//! Users keep doing that after `litefs-py app add`. But the other machines run the project from its stored
//! *definition*, which pins the images, so a failover would go back to the old ones. While the project runs on this
//! machine, its *guard* (the supervising process) therefore runs [`watch`]:
//!
//! - Replaced containers with the same or newer images are *adopted*: the guard starts `litefs-py app update`, which
//!   makes them the new definition.
//! - Older images are refused, because they may damage data that a newer one has migrated. So are containers with the
//!   same images that were started without the guard's override file, and any replacement in a project that runs on
//!   every machine. The guard then restarts the project from its definition.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::containers::Container;
use super::images::{self, Image, Images};
use super::project::Project;
use super::started::ProjectContainers;
use crate::blocking;
use crate::error::GuardError;
use crate::settings::Settings;
use crate::tool;
use litefs_py_base::clock::unix_ms;
use litefs_py_base::procfs::own_program;

/// Compose has finished when no container has been created or started for this long.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// An engine that does not answer is asked no more often than this.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The name of the systemd service that runs `litefs-py app update` for an application. That is a service of its own,
/// because it has to outlive the guard, which the update replaces.
pub fn update_unit(application: &str) -> String {
    format!("litefs-py-update-{application}.service")
}

/// The result of one look at the containers.
enum Finding {
    /// The ids of the containers that should become the definition. There are none if nothing was replaced.
    ToAdopt(BTreeSet<String>),
    /// The project has to be started again from its definition, for this reason.
    Refused(String),
}

/// Finds the containers that the guard has not made, and decides about them. It records newer images in the
/// application's directory, and removes the containers of an older one.
async fn inspect(project: &Project, settings: &Arc<Settings>) -> Result<Finding, GuardError> {
    let pinned = images::find_all(&project.docker, &project.images).await?;
    let mut foreign = ProjectContainers::find(&project.docker, &project.name).await?.0;
    foreign.retain(|one| {
        pinned
            .get(one.service())
            .is_some_and(|image| image.id != one.image || !project.has_made(one))
    });
    // The original containers wait here until the guard's own replace them.
    foreign.retain(|one| one.state.status != "exited");
    if settings.every_machine {
        // On a machine that is not the active one, Compose can create a service of `--once` but not start it, which
        // does no harm.
        let Some(one) = foreign.iter().find(|one| one.is_running()) else {
            return Ok(Finding::ToAdopt(BTreeSet::new()));
        };
        return Ok(Finding::Refused(format!(
            "somebody has replaced {} on one machine, instead of using litefs-py app update",
            one.service()
        )));
    }
    let mut other_images = Images::new();
    for container in foreign.iter().filter(|one| pinned[one.service()].id != one.image) {
        let image = Image::find(&project.docker, &container.image).await?;
        other_images.extend(image.map(|image| (container.service().to_owned(), image)));
    }
    if other_images.is_empty() {
        if let Some(unguarded) = foreign.iter().find(|one| !one.is_guarded() && one.is_running()) {
            return Ok(Finding::Refused(format!(
                "Compose has started {} without the guard",
                unguarded.service()
            )));
        }
        foreign.retain(Container::is_guarded);
    } else {
        let data = settings.data();
        let record = move || match images::first_older(&other_images, &data) {
            Some(service) => Ok(Some(service.clone())),
            None => images::record(&other_images, &data).map(|()| None),
        };
        let older = blocking::run(record).await.map_err(GuardError::system("record the images"))?;
        if let Some(service) = older {
            for container in foreign.iter().filter(|one| one.serves(&service)) {
                project.docker.delete(&format!("/containers/{}?force=1", container.id)).await?;
            }
            return Ok(Finding::Refused(format!(
                "somebody has tried to start an older image of {service}"
            )));
        }
    }
    Ok(Finding::ToAdopt(foreign.into_iter().map(|one| one.id).collect()))
}

/// Starts `litefs-py app update` in a transient service, to store the running containers as the new definition.
async fn start_update(settings: &Settings) -> std::io::Result<()> {
    let Some(installation) = &settings.installation else { return Ok(()) };
    let name = &settings.name;
    let mut command = tool::command("systemd-run");
    command.args([
        "--quiet",
        "--collect",
        "--setenv=PATH",
        &format!("--unit={}", update_unit(name)),
    ]);
    command.arg(format!("--property=SyslogIdentifier={name}")).arg(own_program()?);
    command
        .args(["app", "update", name, "--yes", "--as-started", "--config"])
        .arg(&installation.config);
    tool::output_async(command).await.map(drop)
}

/// Inspects the containers whenever one is created or started, and adopts the replaced ones once Compose has finished.
/// Returns only if the project has to be started again, with the reason.
pub async fn watch(project: &Project, settings: &Arc<Settings>) -> String {
    let filters =
        json!({"type": ["container"], "event": ["create", "start"], "label": [project.label()]});
    let mut adopted = BTreeSet::new();
    loop {
        let since_ms = unix_ms();
        let began = Instant::now();
        let waiting = match inspect(project, settings).await {
            Ok(Finding::Refused(why)) => return why,
            Ok(Finding::ToAdopt(ids)) => ids,
            Err(error) => {
                tracing::debug!(%error, "cannot look at the containers");
                sleep_until(began + RETRY_DELAY).await;
                continue;
            }
        };
        // Compose creates a container before it stops the old one, so its image is recorded before it starts.
        let event = project.docker.has_event(&filters, since_ms, None);
        if waiting.is_subset(&adopted) {
            if !event.await {
                sleep_until(began + RETRY_DELAY).await;
            }
        } else if timeout_at(began + QUIET_TIME, event).await.is_err() {
            tracing::info!("somebody has replaced containers, so the definition is updated");
            match start_update(settings).await {
                Ok(()) => adopted = waiting,
                Err(error) => tracing::warn!("cannot start litefs-py app update: {error}"),
            }
        }
    }
}
