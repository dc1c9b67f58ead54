//! Prepares the application's directory on the replicated mount, before each start of the application or of its
//! release command.

use std::sync::Arc;

use tokio::task::spawn_blocking;

use super::{GrantEnd, Supervisor};
use crate::compose::images;
use crate::confinement::RuleTargets;
use crate::inspector::check_start;
use crate::payload::Payload;
use crate::settings::Settings;
use crate::sharing;
use crate::start_preparation;

impl Supervisor<'_> {
    /// Checks that the instance may start, creates its directory, and records which container images run on the data.
    pub(super) async fn prepare_directory(&self) -> Result<RuleTargets, GrantEnd> {
        let checked = self.unless_grant_ends(check_start(&self.settings, &self.payload)).await?;
        let images = checked.map_err(|error| GrantEnd::Failed(error.to_string()))?;
        let settings = Arc::clone(&self.settings);
        let payload = Arc::clone(&self.payload);
        // A release on trial, which has not passed its first health check, runs on one machine only.
        let has_other_instances = settings.every_machine && !self.is_on_trial();
        let preparing = spawn_blocking(move || -> std::io::Result<_> {
            // The instances on other machines use the same files. So those must not be a database server's, and
            // their owners must not be changed to this machine's user ids.
            if has_other_instances {
                sharing::check_servers(&settings, &payload).map_err(std::io::Error::other)?;
                sharing::check_owners(&settings, &payload)?;
            }
            start_preparation::prepare_data_directory(&settings, &payload)?;
            record_images(&settings, &images)?;
            Ok(writable_inodes(&payload))
        });
        let prepared = self.unless_grant_ends(preparing).await?;
        prepared
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| GrantEnd::Failed(format!("its directory cannot be used: {error}")))
    }
}

/// The inodes that a command's Landlock rules will refer to. A rule stays with its inode, so the command has to be
/// restarted if a later mount makes a writable path lead to another one. This call blocks.
fn writable_inodes(payload: &Payload) -> RuleTargets {
    if payload.units().is_some() {
        // A service needs no restart, because later mounts propagate to it (`mount_namespaces(7)`).
        return RuleTargets::default();
    }
    payload.confinement.writable().map_or_default(RuleTargets::from_writable)
}

/// Records in the application's directory which container images run on it, so that no machine starts older ones later.
/// This call blocks.
fn record_images(settings: &Settings, images: &images::Images) -> std::io::Result<()> {
    if let Some(data) = settings.image_record_directory()
        && !images.is_empty()
    {
        // A failed rolling update goes back to the older images on the same data, so the record of the newer ones goes.
        if settings.has_rolling_updates() && images::first_older(images, &data).is_some() {
            settings.forget_images().map_err(std::io::Error::other)?;
        }
        images::record(images, &data)?;
    }
    Ok(())
}
