//! Notices when somebody replaces the containers of an added Compose project, with `docker compose up` or an updater
//! such as Watchtower.
//!
//! Users keep doing that after `litefs-py app add`. But the other machines run the project from its stored
//! *definition*, which pins the images, so a failover would go back to the old ones. While the project runs on this
//! machine, its *guard* (the supervising process) therefore runs [`watch`]:
//!
//! - Replaced containers with the same or newer images are *adopted*: the guard starts `litefs-py app update`, which
//!   makes them the new definition.
//! - Older images are *refused*, because they may damage data that a newer one has migrated. [`watch`] then returns, and
//!   the guard restarts the project from its definition.
//! - Containers with the same images are refused if they are *unguarded*: created without the guard's Compose override
//!   file, which puts them under the guard's control.
//! - In a project that runs on every machine at once, any replacement is refused.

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

/// While Docker does not answer, it is asked no more often than this.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The name of the systemd service that runs `litefs-py app update` for an application. That is a service of its own,
/// because it has to outlive the guard, which the update replaces.
pub fn update_unit(application: &str) -> String {
    format!("litefs-py-update-{application}.service")
}

/// The result of one look at the containers.
enum Finding {
    /// No container has to be adopted or refused.
    Nothing,
    /// The ids of the containers that should become the definition.
    ToAdopt(BTreeSet<String>),
    /// The project has to be started again from its definition, for this reason.
    Refused(String),
}

/// The containers that have another image than the one that is `pinned` for their service, or that the guard has not
/// created. A container that the guard has not created can still be guarded, because the user's own `docker compose up`
/// loads the guard's override file too.
async fn find_replacements(
    project: &Project,
    pinned: &Images,
) -> Result<Vec<Container>, GuardError> {
    let ProjectContainers(mut replacements) =
        ProjectContainers::find(&project.docker, &project.name).await?;
    replacements.retain(|container| {
        pinned.get(container.service()).is_some_and(|image| {
            image.id != container.image || !project.is_created_by_guard(container)
        })
    });
    // Exited containers do not count: the user's stopped originals remain until the guard's own containers replace them.
    replacements.retain(|container| container.state.status != "exited");
    Ok(replacements)
}

/// Finds the containers that somebody has replaced, and decides whether they are adopted or refused. It records newer
/// images, and deletes the containers of older ones.
async fn handle_replacements(
    project: &Project,
    settings: &Arc<Settings>,
) -> Result<Finding, GuardError> {
    let pinned = images::find_all(&project.docker, &project.images).await?;
    let replacements = find_replacements(project, &pinned).await?;
    if settings.every_machine {
        return Ok(refuse_running(&replacements));
    }
    let has_other_image =
        |container: &&Container| pinned[container.service()].id != container.image;
    let mut other_images = Images::new();
    for container in replacements.iter().filter(has_other_image) {
        let image = Image::find(&project.docker, &container.image).await?;
        other_images.extend(image.map(|image| (container.service().to_owned(), image)));
    }
    if other_images.is_empty() {
        Ok(judge_same_images(replacements))
    } else {
        record_or_refuse_images(project, settings, replacements, other_images).await
    }
}

/// Decides for a project that runs on every machine.
fn refuse_running(replacements: &[Container]) -> Finding {
    // Only a running container is refused. The user may have limited a service to one machine (`--once`). On the others,
    // Compose can create its container but not start it, which does no harm.
    let Some(running) = replacements.iter().find(|container| container.is_running()) else {
        return Finding::Nothing;
    };
    Finding::Refused(format!(
        "somebody has replaced {} on one machine, instead of using litefs-py app update",
        running.service()
    ))
}

/// Decides about replacements with unchanged images, of which only guarded ones are adopted.
fn judge_same_images(mut replacements: Vec<Container>) -> Finding {
    if let Some(unguarded) =
        replacements.iter().find(|container| !container.has_override() && container.is_running())
    {
        return Finding::Refused(format!(
            "Compose has started {} without the guard",
            unguarded.service()
        ));
    }
    replacements.retain(Container::has_override);
    adoption_of(replacements)
}

fn adoption_of(containers: Vec<Container>) -> Finding {
    if containers.is_empty() {
        return Finding::Nothing;
    }
    Finding::ToAdopt(containers.into_iter().map(|container| container.id).collect())
}

/// Records `other_images` as the last ones that have run on the data, in a file of the replicated directory, and adopts
/// the replacements. If an image is older than the recorded one, it deletes that service's containers instead.
async fn record_or_refuse_images(
    project: &Project,
    settings: &Settings,
    replacements: Vec<Container>,
    other_images: Images,
) -> Result<Finding, GuardError> {
    let data_directory = settings.app_directory();
    let record_unless_older = move || match images::first_older(&other_images, &data_directory) {
        Some(service) => Ok(Some(service.clone())),
        None => images::record(&other_images, &data_directory).map(|()| None),
    };
    let downgraded_service = blocking::run(record_unless_older)
        .await
        .map_err(GuardError::system("record the images"))?;
    if let Some(service) = downgraded_service {
        for container in replacements.iter().filter(|container| container.serves(&service)) {
            project.docker.delete(&format!("/containers/{}?force=1", container.id)).await?;
        }
        return Ok(Finding::Refused(format!(
            "somebody has tried to start an older image of {service}"
        )));
    }
    Ok(adoption_of(replacements))
}

/// Starts `litefs-py app update` in a transient service, to store the running containers as the new definition.
async fn start_update(settings: &Settings) -> std::io::Result<()> {
    // Only a guard without a definition has no `installation`, and then there is nothing to update.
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
    // The containers for which an update has been started already.
    let mut adopted = BTreeSet::new();
    loop {
        let since_ms = unix_ms();
        let began = Instant::now();
        let to_adopt = match handle_replacements(project, settings).await {
            Ok(Finding::Refused(why)) => return why,
            Ok(Finding::Nothing) => BTreeSet::new(),
            Ok(Finding::ToAdopt(ids)) => ids,
            Err(error) => {
                tracing::debug!(%error, "cannot look at the containers");
                sleep_until(began + RETRY_DELAY).await;
                continue;
            }
        };
        // This waits for the next container that is created or started, and yields false if Docker cannot be reached.
        // Compose creates a new container before it stops the old one, so the next round records the new image
        // before that container starts.
        let next_event = project.docker.has_event(&filters, since_ms, None);
        // With something new to adopt, the wait ends after `QUIET_TIME`.
        let waited = if to_adopt.is_subset(&adopted) {
            Ok(next_event.await)
        } else {
            timeout_at(began + QUIET_TIME, next_event).await
        };
        match waited {
            Ok(is_docker_reachable) => {
                if !is_docker_reachable {
                    sleep_until(began + RETRY_DELAY).await;
                }
            }
            Err(_compose_has_finished) => {
                tracing::info!("somebody has replaced containers, so the definition is updated");
                match start_update(settings).await {
                    Ok(()) => adopted = to_adopt,
                    Err(error) => tracing::warn!("cannot start litefs-py app update: {error}"),
                }
            }
        }
    }
}
