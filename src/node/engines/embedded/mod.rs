//! The embedded engine: the node mounts the databases itself, and its Raft log carries their transactions.

mod engine;
mod import;
mod lag_watch;
mod mount;
mod run;
mod snapshots;
mod transfers;

pub use engine::EmbeddedEngine;
pub use mount::{end_late_mount, mount_config};
pub use run::run;
