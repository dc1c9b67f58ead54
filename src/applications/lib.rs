//! Adds, updates, rolls back, clones and removes the applications that the cluster runs. The `litefs-py app` commands
//! are thin wrappers around this crate.
//!
//! A [`definition`] describes how every machine runs an application. A change of the definition or of the data makes a
//! new *release*, and is an [`operation`] in the Raft log, so that the cluster can finish or undo it if this process
//! dies.
//!
//! - [`add`], [`update`], [`rollback`], [`clone`] and [`remove`] each first make a plan to show to the user, and then
//!   carry it out. [`restoring`] makes a restore from the backup an operation too.
//! - `deployment` has the steps that an update and a rollback share. It saves the data at the stop, in the `backup` or
//!   in a `local_copy`, and records that state in the log. An application that runs on every machine usually gets a
//!   rolling update instead, without a stop.
//! - [`start`] watches the new release. If that fails, `revert` restores the saved state, and verifies the result.
//! - An [`AppContext`] has what all these need: one application, and the node on this machine.
//!
//! All functions block. They reach the node through the trait [`Node`], report progress to a [`ProgressObserver`], and
//! print nothing.
#![forbid(unsafe_code)]

pub mod add;
mod backup;
pub mod clone;
mod context;
pub mod definition;
mod deployment;
mod dev_machine;
mod error;
mod local_copy;
mod neighbours;
pub mod operation;
pub mod original;
mod plan;
pub mod remove;
pub mod request;
pub mod restoring;
pub mod revert;
pub mod rollback;
pub mod settings;
pub mod start;
pub mod stored;
#[cfg(test)]
mod test_history;
pub mod update;

pub use context::{AppContext, Node, ProgressObserver, STOP_TIMEOUT, warnings};
pub use deployment::Deployed;
pub use dev_machine::DevMachine;
pub use error::Error;
