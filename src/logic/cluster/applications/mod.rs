//! Decides where applications run, so that a failover never leaves two instances writing the same data.
//!
//! A *guard* is the process that supervises an application on one machine. It may start the application only while the
//! Raft log *grants* the application's directory to its node. The grant's *epoch* is the index of that log entry. The
//! leader decides from the guards' reports who gets a grant, and when a grant ends. Only those decisions depend on
//! time. What keeps two instances from writing does not: the state machine refuses transactions from any other node or
//! epoch.
//!
//! | Type | Part |
//! |---|---|
//! | [`Applications`], [`Application`] | The replicated state, which each [`ApplicationChange`] in the log advances |
//! | [`Scheduler`] | The leader's memory and decisions. It turns each guard's [`Report`] into a [`Decision`]. |
//! | [`Instances`] | One grant for each machine, for an application that runs on all of them at once |
//! | [`Operation`] | An addition, update, rollback or restore that is under way, with [`steps`] as its transitions |
//! | [`History`] | The releases that operations have made, to which a [`Rollback`] can return |

mod application;
mod change;
mod conflict;
mod encoding;
mod history;
mod instances;
mod operation;
mod rollback;
mod scheduler;
mod steps;
mod table;
#[cfg(test)]
mod tests;
mod trials;

pub use application::{Application, Goal, Grant, GuardInfo, Move};
pub use change::{ApplicationChange, Step};
pub use conflict::Conflict;
pub(super) use encoding::with_histories;
pub use history::History;
pub use instances::{Instance, InstanceGoal, InstanceStep, Instances};
pub use operation::{Operation, OperationStep, Worker};
pub use rollback::{Destination, NoRollback, Rollback, oldest_kept};
pub use scheduler::{Decision, FenceConfirmation, Report, Scheduler};
pub use steps::OperationConflict;
pub use table::Applications;
