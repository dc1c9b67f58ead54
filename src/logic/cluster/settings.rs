//! The settings that were changed for all nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// By their keys, such as `backup.keep`.
pub type Settings = BTreeMap<String, Setting>;

/// The last change of a setting.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Setting {
    /// `null` means that the change was reverted.
    pub json: String,
    /// It differs for each change, also if the value does not. It is the index of the entry, unless the setting was imported.
    pub id: u64,
}

/// Leaves the value out, because the URL of a webhook may have a token.
impl std::fmt::Debug for Setting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Setting({})", self.id)
    }
}
