//! Moves whole databases, or pages of them, into and out of a node, outside the flow of single transactions.
//!
//! - The databases are the Raft snapshot. For a node that is too far behind for the log, the [`snapshot_source`] reads
//!   them, or only the pages that differ, and [`snapshots`] installs them. [`durability`] syncs them, so that the log
//!   can be purged.
//! - [`lost`] replaces damaged files with another node's copy, and [`repair`] replaces single pages.
//! - Files that are replaced are set aside and not deleted. [`diverged`] does that, and gives the operator access to
//!   them.
//! - For operators, there are [`import`] with its [`uploads`], and [`export`], which also checks a database.

pub mod diverged;
pub mod durability;
pub mod export;
pub mod import;
pub mod lost;
pub mod repair;
pub mod snapshot_source;
pub mod snapshots;
pub mod uploads;
