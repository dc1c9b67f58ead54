//! The small pieces of configuration in the replicated state: the settings for all nodes, the progress of webhooks, and
//! the witness.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::BackupClaims;
use litefs_py_base::approvals::Approvals;

/// The settings that were changed for all nodes, by their keys, such as `backup.keep`.
pub type Settings = BTreeMap<String, Setting>;

/// The last change of a setting.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Setting {
    /// The value as JSON. `null` means that the change was reverted.
    pub json: String,
    /// A number that differs for each change, even if the value does not. It is the index of the log entry, unless the
    /// setting was imported.
    pub id: u64,
}

/// Leaves the value out, because the URL of a webhook may have a token.
impl std::fmt::Debug for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Setting({})", self.id)
    }
}

/// The id of the last event that each webhook has acknowledged, by its URL. Only a leader moves a cursor, and only
/// after the acknowledgement.
pub type Cursors = BTreeMap<String, u64>;

/// The witness that an operator has added: a service without data that decides which of two nodes may continue alone.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WitnessRegistration {
    /// A random number, by which the cluster recognises what the witness stores for it. Clusters may have the same
    /// name.
    pub id: u64,
    /// The witness's `host:port`.
    pub address: String,
    pub token: String,
}

/// Leaves the token out.
impl fmt::Debug for WitnessRegistration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Registration({})", self.address)
    }
}

/// What the members of a cluster of version 4 keep in files beside the log. The entry that raises the version brings it
/// into the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Imported {
    pub settings: Settings,
    pub cursors: Cursors,
    pub claims: BackupClaims,
    pub approvals: Approvals,
}
