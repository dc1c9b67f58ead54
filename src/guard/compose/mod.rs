//! Runs an unchanged Docker Compose project as the instance (docs/internals/decisions/compose-in-a-cgroup.md).
//!
//! [`model`] is the project as Compose has resolved it, and [`layout`] decides which of its volumes move to the mount.
//! The result is one more Compose file, with which [`project`] runs it. [`containers`] and [`images`] ask the
//! [`docker`] engine what is on this machine.

mod containers;
mod docker;
mod images;
mod layout;
mod model;
mod project;
#[cfg(test)]
mod tests;

pub use docker::Docker;
pub use images::{Image, RECORD_FILE};
pub use layout::{Layout, PROJECT_DIRECTORY, bind_source, push};
pub use model::{Model, compose, escape, items, override_link, unescape};
pub use project::Project;
