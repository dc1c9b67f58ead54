//! Reads states of databases back from a backup target, as SQLite files.
//!
//! A [`Plan`] lists the LTX files that give one state of one database. A [`JointPlan`] chooses the states for a time,
//! and fails if the backup has only older ones. [`download()`] applies a plan's files, which a [`PageReader`] decodes.

mod download;
mod joint_plan;
mod pages;
mod plan;

pub use download::{ScratchCopy, download};
pub use joint_plan::{Candidate, Freshness, JointPlan, TOLERANCE_MS};
pub use pages::PageReader;
pub use plan::{Plan, Wanted, chain};
