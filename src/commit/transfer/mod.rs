//! Whole databases, in and out of a node.
//!
//! Between nodes: [`snapshots`] for a node that is too far behind for the log, with only the [`pages`] that differ;
//! [`lost`] for one whose files were damaged; [`mend`] for single pages. For people: [`import`], with its [`uploads`],
//! [`export`], [`diverged`] states that were set aside, and [`check`].

mod check;
mod diverged;
mod errors;
mod export;
mod import;
pub mod lost;
mod mend;
mod pages;
pub mod snapshots;
mod uploads;

pub use import::look_through;
pub(super) use import::prepare_file;
pub use uploads::{Intake, Uploads};
