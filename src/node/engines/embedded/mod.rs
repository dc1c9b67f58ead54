//! The embedded engine: the node serves the FUSE mount itself, and its Raft log carries the transactions.
//!
//! [`run`](mod@run) is the life of the engine from start to stop, and [`mount`] creates or resumes the mount.
//! [`EmbeddedEngine`] answers the HTTP API, with imports and exports in [`transfers`]. [`lag_watch`] logs when the node
//! falls behind its leader.

mod engine;
mod lag_watch;
mod mount;
mod run;
mod transfers;

pub use engine::EmbeddedEngine;
pub use mount::{end_mount_after_deadline, load_mount_config};
pub use run::run;
