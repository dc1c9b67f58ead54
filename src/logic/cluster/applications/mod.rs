//! Applications that run on one machine at a time (one-instance).
//!
//! The log *grants* an application's directory to one node, under an *epoch* ([`table`]). A *guard* is the process that
//! runs the application on a machine. The leader decides from the guards' reports who gets a grant, and when a grant
//! ends ([`scheduler`]). Only those decisions depend on time. What keeps two instances from writing does not.

mod scheduler;
mod table;
#[cfg(test)]
mod tests;
mod ties;

pub use scheduler::{Decision, Fenced, Report, Scheduler};
pub use table::{
    Application, ApplicationChange, Applications, Conflict, Goal, Grant, Guard, Move, Step,
};
