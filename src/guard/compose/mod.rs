//! Runs an unchanged Docker Compose project as the instance (docs/internals/decisions/compose-in-a-cgroup.md).
//!
//! [`model`] is the project as Compose has resolved it into a [`config`], and [`layout`] decides which of its volumes move
//! to the mount. The result is one more Compose file, with which [`project`] runs it. [`containers`] and [`images`] ask the
//! [`docker`] engine what is on this machine, and [`requirements`] says what has to be there. [`started`] compares the
//! containers with the model, [`condition`] judges them, and [`habits`] notices when somebody replaces them. Their own
//! [`layer`] is watched for data.

mod condition;
pub mod config;
mod containers;
mod docker;
pub mod frozen;
pub(crate) mod habits;
pub mod images;
mod known_keys;
pub mod layer;
mod layout;
mod model;
mod project;
pub mod reader;
mod requirements;
mod started;
#[cfg(test)]
mod tests;

pub use containers::Container;
pub use docker::Docker;
pub use layout::PROJECT_DIRECTORY;
pub use layout::{Layout, choose_written_files};
pub use model::override_link;
pub use model::{Invocation, Model};
pub use project::{Project, Retire, shows};
pub use requirements::needs_of;
pub use requirements::observe_needs;
pub use started::Started;
