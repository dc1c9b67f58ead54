//! Transfers of whole databases into and out of a node.
//!
//! The databases are the Raft snapshot. For a node that is too far behind for the log, the [`snapshot_source`] reads them,
//! or only the [`pages`] that differ, and [`snapshots`] installs them. [`durability`] lets the log be purged. [`lost`]
//! replaces damaged files, and [`repair`] replaces single pages. What they replace is set [`aside`]. For operators, there
//! are [`import`] with its [`uploads`], [`export`], [`check`], and access to the [`diverged`] data that was set aside.

mod aside;
pub mod check;
pub mod diverged;
pub mod durability;
mod errors;
pub mod export;
pub mod import;
pub mod lost;
mod pages;
pub mod repair;
pub mod snapshot_source;
pub mod snapshots;
pub mod uploads;
