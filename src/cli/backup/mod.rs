//! The commands that work with the backup: `litefs-py backup` ([`commands`], [`listing`]), `litefs-py restore`
//! ([`restore`]), and `litefs-py init --restore` ([`new_cluster`]).
//!
//! The leader uploads all changes to the backup *targets*, which are buckets or directories. These commands read a
//! target themselves, so that they also work when no node is left. [`source`] chooses and opens the target, and
//! [`time`] reads the value of `--at`. [`now`] asks a running cluster to bring the backup up to date, [`LiveMount`]
//! describes the mount that a restore writes into, and [`failure`] gives each error its exit code.

pub mod commands;
mod failure;
mod listing;
mod live_mount;
pub mod new_cluster;
mod node_proxy;
mod now;
pub mod restore;
mod safeguards;
pub mod source;
mod time;

pub use failure::{failure_of, node_error};
pub use live_mount::LiveMount;
pub use now::back_up_within_timeout;
pub use time::{HELP as TIME_HELP, resolve_at_for_node};
