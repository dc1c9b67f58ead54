//! The record of the packages and configuration files with which a systemd service has run on its data.

use super::Payload;
use crate::error::GuardError;
use crate::systemd::software::Software;

impl Payload {
    /// The packages and the configuration files of a service: first those of this machine, and then those that ran last
    /// on the data. Returns `None` unless it is an observed service with places. This call blocks.
    pub fn software(&self) -> Option<(Software, Software)> {
        let observed = self.mode.observation()?;
        if self.units().is_none() || self.places.is_empty() {
            return None;
        }
        let replicated = self.places.iter().filter_map(|place| place.usual_path.clone());
        let ignored: Vec<_> = replicated.chain(self.local_paths.iter().cloned()).collect();
        Some((Software::read_machine(observed, &ignored), Software::load(&self.data)))
    }

    /// Records the packages and configuration files of a service in its directory. Call this before each start. It
    /// fails if a package is older than one that has run on the data, and may have migrated it. This call blocks.
    pub fn record_software(&self) -> Result<(), GuardError> {
        let Some((local, recorded)) = self.software() else { return Ok(()) };
        local.check_versions(&recorded, &self.data)?;
        local.save(&self.data).map_err(GuardError::system("record the versions of the packages"))
    }
}
