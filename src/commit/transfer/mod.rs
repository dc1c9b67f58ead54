//! Transfers of whole databases into and out of a node.
//!
//! Between nodes, [`snapshots`] serve a node that is too far behind for the log, and carry only the [`pages`] that
//! differ. [`lost`] replaces damaged files, and [`repair`] replaces single pages. For operators, there are [`import`]
//! with its [`uploads`], [`export`], [`check`], and access to [`diverged`] states that were set aside.

mod check;
mod diverged;
mod errors;
mod export;
mod import;
pub mod lost;
mod pages;
mod repair;
pub mod snapshots;
mod uploads;

pub use import::look_through;
pub(super) use import::prepare_file;
pub use uploads::{Intake, Uploads};
