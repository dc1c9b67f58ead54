//! Installs the hooks that keep an application from starting without the cluster's permission, and stores its payload
//! in a file.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;

use rustix::process::{geteuid, getppid};

use super::{Payload, PayloadKind};
use crate::compose::replacements::update_unit;
use crate::paths::guard_directory;
use crate::settings::Settings;
use crate::systemd::Units;
use litefs_py_base::applications::LOG_UNITS_FILE;
use litefs_py_base::durable;

/// The watchdog and `litefs-py cleanup` read the payload from this file in the guard's directory.
const PAYLOAD_FILE: &str = "payload.json";

/// The name of the systemd service whose main process this is, if there is one (`systemd.special(7)`, `cgroups(7)`).
pub fn own_service() -> Option<String> {
    if !getppid()?.is_init() {
        return None;
    }
    litefs_py_base::procfs::own_service()
}

impl Payload {
    /// Reads the payload that a guard has installed on this machine since the last boot, if there is one.
    /// This call blocks.
    pub fn load_installed(application: &str) -> io::Result<Option<Self>> {
        match fs::read(guard_directory(application).join(PAYLOAD_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Keeps the application from starting without the grant, by a drop-in for each unit or by a Compose override file.
    /// It also stores the payload, and tells the local daemon where the application's log is. This call blocks.
    pub fn install(&self, settings: &Settings) -> io::Result<()> {
        // The log is the journal of the guard's own service, of the application's units, and of the service that updates
        // a project when somebody has replaced its containers.
        let units = self.units().into_iter().flat_map(Units::all).map(|unit| unit.0.clone());
        let is_added_project = self.project().is_some() && self.takeover_directory.is_some();
        let updater = is_added_project.then(|| update_unit(&settings.name));
        let log_units: Vec<_> = own_service().into_iter().chain(units).chain(updater).collect();
        // Only root can write the guard's directory. Without root, the payload is a plain command, which needs no file.
        if !geteuid().is_root() || (self.is_plain() && log_units.is_empty()) {
            return Ok(());
        }
        let directory = guard_directory(&settings.name);
        DirBuilder::new().recursive(true).mode(0o755).create(&directory)?;
        durable::write_with_mode(&directory, PAYLOAD_FILE, 0o600, &serde_json::to_vec(self)?)?;
        fs::write(directory.join(LOG_UNITS_FILE), log_units.join("\n"))?;
        match &self.kind {
            PayloadKind::Command(_) => Ok(()),
            PayloadKind::Units(units) => units.install(
                &settings.name,
                settings.mode.policy().drop_in,
                self.confinement.writable(),
            ),
            PayloadKind::Compose(project) => project.install(),
        }
    }
}
