//! `litefs-py backup`, `litefs-py restore`, and `litefs-py init --restore`.

mod applications;
pub mod commands;
mod contents;
mod copy_out;
mod in_place;
mod listing;
mod live_mount;
pub mod new_cluster;
mod now;
pub mod restore;
mod scratch;
pub mod source;
mod time;
