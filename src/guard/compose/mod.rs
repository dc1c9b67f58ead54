//! Runs an unchanged Docker Compose project under a guard, with its volumes on the replicated mount
//! (docs/internals/decisions/compose-in-a-cgroup.md).
//!
//! The guard never edits the user's files. It adds one more Compose file, the *override*, which moves the volumes, and
//! which lets containers start only while this machine may run the application.
//!
//! - An [`Invocation`] names the project's files, and a [`Model`] is the [`config`] that Compose makes of them.
//!   [`reader`] builds one without Docker, and [`known_keys`] refuses keys whose effects are unknown.
//! - The [`planner`] decides which volumes move to the mount (the [`Layout`]), and [`requirements`] says what else each
//!   machine needs.
//! - [`Project`] writes the [`override_file`], allows and kills the containers, and stops [`unguarded`] ones.
//! - [`Docker`] is the client of the engine, which describes each [`Container`] and the [`images`].
//! - [`ProjectContainers`] compares the containers with the model, [`condition`] judges their health, and
//!   [`replacements`] notices when somebody else replaces them.
//! - [`layer`] finds data that a container writes outside its volumes, and [`frozen`] finds edits of the user's files
//!   that the containers do not see.

mod condition;
pub mod config;
mod container_condition;
mod containers;
mod docker;
pub mod frozen;
pub mod images;
mod implied_choices;
mod known_keys;
pub mod layer;
mod layout;
mod model;
mod original_invocation;
mod override_file;
mod planner;
mod project;
pub mod reader;
pub(crate) mod replacements;
mod requirements;
mod service_checks;
mod started;
#[cfg(test)]
mod tests;
mod unguarded;
mod volume_paths;

pub use containers::Container;
pub use docker::Docker;
pub use implied_choices::choose_written_files;
pub use layout::Layout;
pub use layout::PROJECT_DIRECTORY;
pub use model::override_link;
pub use model::{Invocation, Model};
pub use project::Project;
pub use requirements::needs_of;
pub use requirements::observe_needs;
pub use started::ProjectContainers;
pub use unguarded::{RetireScope, is_mount_of_place};
