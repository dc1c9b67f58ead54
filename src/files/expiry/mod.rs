//! Frees the disk space of content that no file uses, and keeps content for as long as anybody still needs it
//! ([decision](../../../docs/internals/decisions/replaced-content.md)).
//!
//! The *tree*, the replicated SQLite database of all ordinary files, stores content as *pieces* of 64 KiB. Large files
//! are in *blocks*, immutable files of up to 4 MiB on each node's disk, which have a row in the tree. When a file is
//! overwritten or removed, its old content is *replaced*. It cannot be deleted at once, because a program on any node
//! may have the old version open, a node may lag, or the backup may be reading it. So it goes through these steps:
//!
//! 1. Each node *releases* the replaced rows that it does not need ([`Expirer`]). A node needs the content of its open
//!    files, and whatever a [`Hold`] protects.
//! 2. The leader deletes a row as soon as all members have released it. Any other unused row *expires* after a fixed
//!    time, by default two minutes, so a member that is down keeps nothing for longer than that.
//! 3. Each node removes the files of the blocks whose rows are gone ([`Sweeper`]).
//!
//! To *renew* a row is to commit a change of it that restarts its expiry time. [`open_versions`] does that for content
//! that open files still read. [`Retention`] has the calls about blocks that the backup and changes of the Raft voters
//! need. [`WriteThrottle`] slows writers down if they replace content faster than it expires. [`crate::upkeep`] runs
//! the periodic jobs of all of these.

mod adoption;
mod expirer;
mod holds;
mod open_versions;
mod retention;
mod sweeper;
mod throttle;
mod voter_changes;

pub use expirer::Expirer;
pub use holds::{Hold, Holds};
pub use retention::{BlockRows, Retention};
pub use sweeper::Sweeper;
pub use throttle::WriteThrottle;
