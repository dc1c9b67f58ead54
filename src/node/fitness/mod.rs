//! Whether the members' disks and mounts are fit for work (Rule 78, route-around).
//!
//! [`disk`] measures this node's disk, and [`reports`] keeps what the other nodes say about theirs. [`handover`] moves the
//! leadership off a faulty disk. The scheduler of the applications does the same with their grants. [`reader`] lets the
//! API answer meanwhile.

mod disk;
mod handover;
mod reader;
mod reports;

pub use handover::Handover;
pub use reader::StateReader;
pub use reports::Fitness;
