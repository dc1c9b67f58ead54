//! `litefs-py backup`, `litefs-py restore`, and `litefs-py init --restore`.

pub mod commands;
pub mod new_cluster;
mod now;
pub mod restore;
mod source;
