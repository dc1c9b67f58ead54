//! Checks that the application could start on this machine now. An older version may damage data that a newer one has
//! migrated, so this also compares the local versions with the records in the application's replicated directory.

use crate::blocking;
use crate::compose::images;
use crate::error::GuardError;
use crate::payload::Payload;
use crate::settings::Settings;
use crate::{app_version, needs, programs};

/// What the application needs of a machine, by its Compose files and by what `app add` has seen of it.
pub(super) fn all_needs(settings: &Settings, payload: &Payload) -> Vec<needs::Need> {
    let mut all = payload.needs_of_compose_files(settings);
    needs::merge(&mut all, payload.mode.observation().map_or(&[], |observed| &observed.needs));
    all
}

/// Fails if the application could not start here now, because something is missing or older than what has run on the
/// data. It repairs what it can. Returns the images of a Compose project, and none for other applications.
pub async fn check_start(
    settings: &Settings,
    payload: &Payload,
) -> Result<images::Images, GuardError> {
    let local_images = match payload.project() {
        Some(project) => {
            // Docker cannot start a stopped container whose network was removed. Compose makes both anew.
            project.remove_containers_without_network().await?;
            project.inspect_images().await?
        }
        None => images::Images::new(),
    };

    // The needs for free ports are left out, because a running instance has those ports itself.
    let mut lasting_needs = all_needs(settings, payload);
    lasting_needs.retain(|need| !need.is_used_by_instance());
    needs::ensure_met(lasting_needs, payload.docker()).await?;

    // Compare the value of `--app-version`, the programs that no package owns, and the images with their records.
    let settings_for_thread = settings.clone();
    blocking::check("check the version", move || {
        app_version::check(&settings_for_thread)?;
        programs::check(&settings_for_thread)
    })
    .await?;
    let Some(data_directory) = settings.image_record_directory() else { return Ok(local_images) };
    // An application that is updated on one machine after the other goes back to its older images after a
    // failed update, so it may run those.
    if local_images.is_empty() || settings.has_rolling_updates() {
        return Ok(local_images);
    }
    blocking::check("check the images", move || {
        images::check_age(&local_images, &data_directory)?;
        Ok(local_images)
    })
    .await
}
