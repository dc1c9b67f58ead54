//! `litefs-py backup`, `litefs-py restore`, and `litefs-py init --restore`.

mod applications;
pub mod commands;
mod failure;
mod listing;
mod live_mount;
pub mod new_cluster;
mod now;
mod progress;
mod proxy;
pub mod restore;
mod rewind;
pub mod source;
mod time;
mod zone;

pub use live_mount::back_up_now;
pub use rewind::{Discarded, Rewind, restore_copy, revert};
pub use time::{HELP as TIME_HELP, read_at_of};
