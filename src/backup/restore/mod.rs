//! Reads states of databases back from a backup target, as SQLite files.
//!
//! A [`Plan`] lists the LTX files that give one state of one database. A [`JointPlan`] chooses the states for a time,
//! and fails if the backup has only older ones. [`download()`] applies a plan's files, which a [`PageReader`] decodes.

mod basis;
mod chain;
mod download;
mod freshness;
mod joint_plan;
mod kept_plan;
mod pages;
mod plan;
mod single_plan;

pub use chain::files_to_apply;
pub use download::{ScratchCopy, download};
pub use freshness::{Candidate, Freshness, TOLERANCE_MS};
pub use joint_plan::JointPlan;
pub use pages::PageReader;
pub use plan::{Plan, Wanted};
