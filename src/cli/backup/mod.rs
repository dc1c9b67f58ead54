//! `litefs-py backup`, `litefs-py restore`, and `litefs-py init --restore`.

pub mod commands;
mod failure;
mod listing;
mod live_mount;
pub mod new_cluster;
mod now;
mod proxy;
pub mod restore;
pub mod source;
mod time;
mod zone;

pub use failure::{failure_of, node_error};
pub use live_mount::LiveMount;
pub use now::back_up_within_timeout;
pub use time::{HELP as TIME_HELP, read_at_of};
