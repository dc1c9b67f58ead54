//! Restores a state of a database as an SQLite file: a [`Plan`] names the files, and [`download`] applies them.

mod download;
mod joint_plan;
mod pages;
mod partial;
mod plan;
mod shortfall;

pub use download::{ScratchCopy, download};
pub use joint_plan::JointPlan;
pub use pages::Pages;
pub use plan::{Plan, Wanted, chain};
pub use shortfall::{Offer, TOLERANCE_MS, Verdict};
