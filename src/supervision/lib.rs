//! Keeps background work going: the child processes of a command or a node, and its periodic jobs.
//!
//! A [`Child`] is one process, which dies with its parent. A [`Service`] starts a child again whenever it ends, and an
//! [`Application`] is a child that starts after a schema migration. They do systemd's work where there is none: for the
//! commands `node --restart`, `serve` and `dev`, and for the setting `litefs.exec`.
//!
//! A [`Job`] repeats some work, and owns its retries and its last error. [`Tasks`] ends a node's background tasks when
//! it stops.
#![forbid(unsafe_code)]

mod application;
mod child;
mod job;
mod service;
mod tasks;

pub use application::{Application, Migration, Outcome, Turn};
pub use child::{
    Child, ChildExit, Program, STOP_TIMEOUT, StartError, child_command, child_command_inheriting,
    exit_code, kill_orphans, reap_orphans,
};
pub use job::{Job, failing_jobs};
pub use service::{Order, Service};
pub use tasks::Tasks;
