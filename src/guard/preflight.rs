//! What a guard checks before it offers its machine: that it would lose no data, and take no port or address of another.

use super::address::FloatingAddress;
use super::error::GuardError;
use super::health::first_in_use;
use super::incomplete_copy::check_complete;
use super::isolation;
use super::node::Node;
use super::payload::{Payload, own_service};
use super::settings::Settings;

async fn has_run(settings: &Settings, node: &dyn Node) -> bool {
    node.watch(0).await.is_ok_and(|status| status.grants > 0 && status.options == settings.options)
}

/// Also fails if the application would lose data that it has on this machine. `app add` has copied that of a defined one.
pub async fn resolve(settings: &Settings, node: &dyn Node) -> Result<Payload, GuardError> {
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
    if !payload.places.is_empty() {
        check_complete(&settings.data())?;
    }
    payload.places.iter().try_for_each(|place| place.check_copied(&settings.data()))?;
    Ok(payload)
}

/// The floating address of the application, if it has one. Fails if this process could not manage it.
pub fn floating_address(settings: &Settings) -> Result<Option<FloatingAddress>, GuardError> {
    let Some(spec) = settings.address else { return Ok(None) };
    FloatingAddress::new(spec, settings.interface.as_deref()).map(Some)
}

/// Fails if something else has the port or the address. Once the application has run, that may be its own instance.
pub async fn check_unused(
    settings: &Settings,
    node: &dyn Node,
    address: Option<&FloatingAddress>,
) -> Result<(), GuardError> {
    let has_run = async || has_run(settings, node).await;
    if has_run().await {
        return Ok(());
    }
    // systemd would start the guard again and again until the address is free. The inspector reports it instead.
    let may_exit = settings.mode.policy().exits_on_error && own_service().is_none();
    if let Some(address) = address.filter(|_| may_exit) {
        match address.check_free().await {
            Err(GuardError::AddressInUse(_)) if has_run().await => {}
            checked => checked?,
        }
    }
    match first_in_use(&settings.to).await {
        Some(to) if !has_run().await => Err(GuardError::TargetInUse(to)),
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
