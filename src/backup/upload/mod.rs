//! The leader's side of the backup.
//!
//! An [`Uploader`] is the thread for one target. It claims the catalog ([`claim`]), and then runs a [`tenure`], which
//! decides what has to be sent. Each [`job`] sends one database, by its [`line`], on a thread of its own.

mod base;
mod blocks;
pub mod claim;
mod file;
pub mod job;
mod line;
mod open_moments;
pub mod tenure;
mod uploader;

pub use uploader::{Progress, Uploader};
