//! Makes an SQLite file of what a database was: a [`Plan`] names the files, and [`download`] applies them.

mod download;
mod joint_plan;
mod partial;
mod plan;

pub use download::download;
pub use joint_plan::JointPlan;
pub use plan::{Plan, Wanted};
