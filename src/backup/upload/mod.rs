//! The leader's side of the backup.
//!
//! An [`Uploader`] is the thread for one target. It claims the catalog ([`claim`]), and then runs a [`tenure`], which
//! decides what has to be sent. Each [`job`] sends one database, by its [`line`], on a thread of its own. The
//! [`keeper`] decides which states outlive the lines, and [`copying`] stores them.

mod base;
mod blocks;
pub mod claim;
mod copying;
mod file;
pub mod job;
mod keeper;
mod line;
mod open_moments;
pub mod tenure;
mod uploader;

pub use claim::check_target;
pub use uploader::{HANDOVER_TIMEOUT, Progress, Uploader};
