//! The file by which a machine claims its turn to be upgraded.
//!
//! `litefs-py upgrade` writes it into the node's data directory, and the node reports it to the other members. The
//! upgrade begins only when none of them has such a claim, and the file stays until the machine serves again, also
//! through a reboot. So no two machines reboot together.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::durable;
use crate::engine::UpgradeStage;

const FILE: &str = "upgrade.json";

/// The state of this machine's upgrade.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeClaim {
    pub stage: UpgradeStage,
    /// The applications that had a guard (their supervisor) on this machine. The upgrade is over only when they have
    /// one again.
    pub applications: Vec<String>,
    /// Whether an operator had drained the machine before, so that it stays drained afterwards.
    pub was_drained: bool,
}

impl UpgradeClaim {
    pub fn read(data_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(data_dir.join(FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub fn write(&self, data_dir: &Path) -> io::Result<()> {
        durable::write_with_mode(data_dir, FILE, 0o644, &serde_json::to_vec(self)?)
    }

    pub fn remove(data_dir: &Path) -> io::Result<()> {
        match fs::remove_file(data_dir.join(FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => durable::sync_directory(data_dir),
        }
    }
}
