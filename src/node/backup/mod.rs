//! The node's part in the backup. The crate `backup` does the uploading, and this module connects it to the cluster.
//!
//! The Raft leader uploads all changes to each *target*, which is a bucket or a directory.
//!
//! - [`Backups`] runs one uploader for each target while this node leads. On a follower, it polls the leader's
//!   progress, so that each node can report it.
//! - [`cluster`] is what an uploader sees of the node: its databases, the blocks of its large files, and the time.
//! - [`drills`] schedules test restores, and runs them on a follower.
//! - [`messages`] has the calls between nodes.

mod cluster;
mod drills;
mod messages;
mod service;

pub use messages::BACKUP_METHOD;
pub use service::Backups;
