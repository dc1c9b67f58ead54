//! Runs a node as a child process, for `litefs-py dev` and `litefs-py node --restart`.
//!
//! [`fd_store`] holds the node's mount while it is down, and [`inheriting`] gives that to the next daemon. [`restarting`] is
//! `node --restart` itself. The crate `supervision` starts, signals and restarts the processes.

mod fd_store;
mod inheriting;
mod restarting;

pub use fd_store::FdStore;
pub use inheriting::{ChildArgs, node_program, run_child, unmanaged_command};
pub use restarting::run;
