//! Applications that run on one machine at a time (one-instance), or on every machine at once.
//!
//! The log *grants* an application's directory to one node, under an *epoch* ([`table`]). A *guard* is the process that
//! runs the application on a machine. The leader decides from the guards' reports who gets a grant, and when a grant
//! ends ([`scheduler`]). Only those decisions depend on time. What keeps two instances from writing does not.
//!
//! An application that runs on every machine has a grant for each of its [`instances`] instead, and all of them write.
//!
//! An [`operation`] changes an application's definition or its data, in [`steps`], and makes a release in its [`history`]. The leader
//! judges its [`trials`], and a [`rollback`] brings an earlier release back.

mod history;
mod instances;
mod operation;
mod rollback;
mod scheduler;
mod steps;
mod table;
#[cfg(test)]
mod tests;
mod ties;
mod trials;

pub use history::History;
pub use instances::{Instance, InstanceGoal, InstanceStep, Instances};
pub use operation::{Operation, OperationStep, Worker};
pub use rollback::{Destination, NoRollback, Rollback, oldest_kept};
pub use scheduler::{Decision, Fenced, Report, Scheduler};
pub use steps::OperationConflict;
pub(super) use table::with_histories;
pub use table::{
    Application, ApplicationChange, Applications, Conflict, Goal, Grant, Guard, Move, Step,
};
