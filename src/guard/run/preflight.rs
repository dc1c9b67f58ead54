//! The checks before a guard offers its machine for an application.

use crate::address::FloatingAddress;
use crate::error::GuardError;
use crate::health::first_accepting;
use crate::incomplete_copy::check_complete;
use crate::isolation;
use crate::node::Node;
use crate::payload::{Payload, own_service};
use crate::settings::Settings;

/// Whether the application has had a grant in this cluster, with the same options as these settings.
async fn has_run(settings: &Settings, node: &dyn Node) -> bool {
    // `watch` waits for a status after the given log index, so with 0 it returns the present one.
    node.watch(0).await.is_ok_and(|status| status.grants > 0 && status.options == settings.options)
}

/// Examines the application on this machine, and returns it as a payload. Fails if it could not start here, or if it
/// would start without data that it has on the local disk. The latter check is skipped for an application with a
/// definition, whose data `app add` has copied to the mount.
pub async fn find_payload(settings: &Settings, node: &dyn Node) -> Result<Payload, GuardError> {
    // A test clone of a service needs units of its own before it can be examined. For others, this does nothing.
    isolation::units::install(settings)?;
    let payload = Payload::resolve(settings).await?;
    if settings.mode.policy().has_copied_data {
        return Ok(payload);
    }
    if let Some(project) = payload.project()
        && project.runs_unguarded().await?
        && !has_run(settings, node).await
    {
        let why = "the project is running; litefs-py app add takes it over with its data";
        return Err(GuardError::Input(why.to_owned()));
    }
    // The places are the application's directories that are kept on the mount. Each has to have been copied there, and
    // not by an `app add` that was interrupted.
    if !payload.places.is_empty() {
        check_complete(&settings.app_directory())?;
    }
    payload.places.iter().try_for_each(|place| place.check_copied(&settings.app_directory()))?;
    Ok(payload)
}

/// The floating address of the application, if it has one. Fails if this process could not manage it.
pub fn floating_address(settings: &Settings) -> Result<Option<FloatingAddress>, GuardError> {
    let Some(spec) = settings.floating_address else { return Ok(None) };
    FloatingAddress::new(spec, settings.interface.as_deref()).map(Some)
}

/// Fails if something else has the application's port or floating address. Once the application has run in this
/// cluster, that may be the application itself, so it is no error. Whether it has run is asked again after each conflict,
/// because another guard may have started the application during the check.
pub async fn check_port_and_address_free(
    settings: &Settings,
    node: &dyn Node,
    address: Option<&FloatingAddress>,
) -> Result<(), GuardError> {
    let has_run = async || has_run(settings, node).await;
    if has_run().await {
        return Ok(());
    }
    // If this guard is a systemd service, systemd would restart it again and again until the address is free. So such a
    // guard does not exit, and its inspector reports the conflict instead.
    let may_exit = settings.mode.policy().exits_on_error && own_service().is_none();
    if may_exit && let Some(address) = address {
        match address.check_free().await {
            Err(GuardError::AddressInUse(_)) if has_run().await => {}
            checked => checked?,
        }
    }
    match first_accepting(&settings.app_addresses).await {
        Some(busy_address) if !has_run().await => Err(GuardError::TargetInUse(busy_address)),
        _ => Ok(()),
    }
}

/// Fails if a guard could not have the floating address, or if another machine has it.
pub async fn check_address(settings: &Settings) -> Result<(), GuardError> {
    match floating_address(settings)? {
        Some(address) => address.check_free().await,
        None => Ok(()),
    }
}
