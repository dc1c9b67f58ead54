//! The node's part in the backup. The leader runs an uploader for each target, and has a follower do the drills. The
//! other nodes ask the leader how far the backup is, so that each can report it.

mod cluster;
mod drills;
mod peers;
mod reader;
mod repair;
mod service;

pub use peers::BACKUP_METHOD;
pub use service::Backups;
