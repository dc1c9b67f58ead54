//! An older version of the application may damage data that a newer one has migrated. So the machine that runs the
//! application records the versions of its software in the replicated directory, and the others compare theirs with
//! that record. These calls block.

use crate::error::GuardError;
use crate::payload::Payload;
use crate::settings::Settings;
use crate::{app_version, programs};

/// Records the versions of the software, on a machine that runs the application.
pub(super) fn record_software(
    settings: &Settings,
    payload: &Payload,
    is_ready: bool,
) -> Result<(), GuardError> {
    // If all machines have an instance, each records its software only at its start. Otherwise they would keep
    // overwriting each other's record.
    if settings.every_machine {
        return Ok(());
    }
    // These were recorded at the start, but the user may state a new `--app-version` while the instance runs.
    if is_ready {
        app_version::record(settings)?;
        programs::record(settings)?;
    }
    payload.record_software()
}

/// On a standby, fails if a package is older than in the record, or if a configuration file is missing. If those files
/// only differ, it returns a note for the user.
pub(super) fn compare_software(
    settings: &Settings,
    payload: &Payload,
) -> Result<Option<String>, GuardError> {
    // A standby also must not have more open permissions on the directories above the data than the first machine.
    payload.check_parents()?;
    // Only a systemd service has packages and configuration files to compare.
    let Some((local, recorded)) = payload.software() else { return Ok(None) };
    let Some(observed) = payload.mode.observation() else { return Ok(None) };
    local.check_versions(&recorded, &settings.app_directory())?;
    local.check_settings(&recorded, observed)
}
