//! The seed: one secret file from which blank machines form a cluster (docs/internals/decisions/one-seed-for-all-machines.md).
//!
//! The user's [`description`] of the cluster becomes a [`Seed`], which has the files of each Compose [`project`]. The
//! [`media`] carry it to the machines. There, each one finds and sets up its own [`machine`], and learns through the
//! [`exchange`] whether to found the cluster or to join it. An [`application`] is added after the [`unpacking`] of its project.
//!
//! Containers need no file: each makes the same seed from the list of their [`peers`] and a shared [`secret`].
//!
//! What it promises:
//! - **one-history**: a machine founds the cluster only if all the others have just said that they are blank, so there
//!   is never a second one (Rule 83).
//! - **authenticated-access**: only machines with the same seed take part, and only until it expires. A seed that is made
//!   from a secret does not expire.
#![forbid(unsafe_code)]

mod application;
mod compose;
pub mod description;
mod error;
pub mod exchange;
mod files;
mod format;
mod iso;
pub mod machine;
pub mod media;
mod peers;
mod project;
mod secret;
mod seed;
#[cfg(test)]
mod tests;
mod unpacking;
mod warnings;

pub use application::Application;
pub use error::SeedError;
pub use secret::Secret;
pub use seed::{Machine, Seed};
pub use warnings::warnings;
