//! Restores a state of a database as an SQLite file: a [`Plan`] names the files, and [`download`] applies them.

mod download;
mod joint_plan;
mod partial;
mod plan;

pub use download::download;
pub use joint_plan::JointPlan;
pub use plan::{Plan, Wanted};
