//! The seed: one secret file from which blank machines form a cluster and start its applications, without a user
//! (docs/internals/decisions/one-seed-for-all-machines.md). A machine is *blank* while it has no node's configuration
//! or data.
//!
//! 1. `litefs-py seed` reads the user's [`description`] of the cluster, and makes a [`Seed`]. That has the machines, the
//!    settings, a TLS identity that they all share, and each [`Application`] with the files of its Compose project.
//! 2. [`media`] writes it as a plain file, as user data for cloud-init, and as a disk image.
//! 3. On each machine, `litefs-py apply-seed` finds and sets up its own entry ([`machine`]), and learns through the
//!    [`exchange`] with the others whether to found the cluster or to join it. It then adds the applications.
//!
//! Containers need no file. Each makes the same seed from the list of their peers and a shared [`Secret`].
//!
//! The crate keeps two promises:
//!
//! - **one-history** (all nodes apply the same transactions): a machine founds the cluster only if all the others have
//!   just said that they are blank, so there is never a second one.
//! - **authenticated-access**: only machines with the same seed take part, and only until it expires. A seed that is made
//!   from a secret does not expire.
#![forbid(unsafe_code)]

mod application;
pub mod description;
mod error;
pub mod exchange;
mod iso;
pub mod machine;
pub mod media;
mod peers;
mod project;
mod seed;
#[cfg(test)]
mod tests;
mod warnings;

pub use application::Application;
pub use error::SeedError;
pub use peers::Secret;
pub use seed::{Machine, Seed};
pub use warnings::warnings;
