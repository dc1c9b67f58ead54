//! Applications that are defined once for all machines: adding, deploying, cloning and removing them.
//!
//! A [`definition`] says how an application runs. Each change of its definition or its data is an [`operation`] of the
//! cluster, of which this process is the worker. [`add`], [`update`], [`rollback`], [`clone`] and [`remove`] each first make
//! a plan that changes nothing, and then carry it out. [`restoring`] makes a restore such an operation too.
//!
//! An update and a rollback share their [`deployment`]. That saves the data at the stop, in the [`backup`] or in a
//! [`local_copy`], and names that state in the log. [`going_back`] restores the state, and compares the result with it. A
//! release of an application that runs on every machine is [`rolling`] instead, unless it needs the stop.
//!
//! All calls block. They ask this machine's node through the trait [`Node`], show their progress through an [`Observer`],
//! and print nothing.
#![forbid(unsafe_code)]

pub mod add;
mod backup;
pub mod clone;
mod cluster;
pub mod definition;
mod deployment;
mod dev_machine;
mod error;
pub mod going_back;
mod local_copy;
mod neighbours;
mod node;
pub mod operation;
pub mod original;
mod plan;
mod removal;
pub mod remove;
pub mod request;
pub mod restoring;
pub mod rollback;
mod rolling;
pub mod settings;
pub mod start;
pub mod stored;
#[cfg(test)]
mod test_history;
pub mod update;

pub use cluster::{Cluster, STOP_TIMEOUT, warnings};
pub use deployment::Deployed;
pub use dev_machine::DevMachine;
pub use error::Error;
pub use node::{Node, Observer};
