//! Applications that run on one machine at a time (one-instance).
//!
//! The log *grants* an application's directory to one node, under an *epoch* ([`table`]). A *guard* is the process that
//! runs the application on a machine. The leader decides from the guards' reports who gets a grant, and when a grant
//! ends ([`scheduler`]). Only those decisions depend on time. What keeps two instances from writing does not.
//!
//! An [`operation`] changes an application's definition or its data, in [`steps`], and makes a release in its [`history`]. The leader
//! judges its [`trials`], and a [`rollback`] brings an earlier release back.

mod history;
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
pub use operation::{Operation, OperationStep, Worker};
pub use rollback::{Destination, NoRollback, Rollback, oldest_kept};
pub use scheduler::{Decision, Fenced, Report, Scheduler};
pub use steps::OperationConflict;
pub(super) use table::with_histories;
pub use table::{
    Application, ApplicationChange, Applications, Conflict, Goal, Grant, Guard, Move, Step,
};
