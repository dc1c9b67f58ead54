//! Runs nodes as child processes, for `litefs-py dev` and `litefs-py node --restart`.
//!
//! [`process`] is one such process, which dies with this one. [`fd_store`] holds its mount while it is down, and
//! [`restarting`] starts it again.

mod fd_store;
mod process;
mod restarting;

pub use fd_store::FdStore;
pub use process::{ChildArgs, End, NOT_INHERITED, NodeProgram, Process, run_child};
pub use restarting::run;
