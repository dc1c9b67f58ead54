//! The arguments that `app add` and `app update` have in common.

use litefs_py_guard::Options;

/// What the user has given to `app add` or `app update`.
#[derive(Debug, Clone, Default)]
pub struct Request {
    pub given: Options,
    pub command: Vec<String>,
    /// The images go through the mount, even if the other machines could pull them.
    pub copies_images: bool,
    /// The id of a definition that is on the mount already.
    pub definition: Option<String>,
    /// That definition is used without its floating address.
    pub no_address: bool,
}

impl Request {
    /// Whether it names something to run: a command, a Compose file or a unit.
    pub(crate) fn has_workload(&self) -> bool {
        !(self.command.is_empty() && self.given.compose.is_empty() && self.given.unit.is_empty())
    }
}
