//! How far the start of the application is.

use crate::settings::Settings;

/// What the start of the application means for the rest of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// Rule 186: commands that write are yet to end. Once this node is the primary, it stays that until then.
    NeedsPrimary,
    NeedsNothing,
    /// A command has failed, and the node goes on without the application.
    Failed(String),
}

impl Start {
    pub fn of(settings: &Settings) -> Self {
        let writes = settings.promote && !settings.before_exec.is_empty();
        if writes { Self::NeedsPrimary } else { Self::NeedsNothing }
    }
}
