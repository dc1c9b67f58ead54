//! Whether the members' disks are fit for work (Rule 78).
//!
//! [`disk`] measures this node's disk, and [`reports`] keeps what the other nodes say about theirs. [`handover`] moves the
//! leadership off a faulty disk. The scheduler of the applications does the same with their grants.

mod disk;
mod handover;
mod reports;

pub use handover::leave_faulty_disk;
pub use reports::Fitness;
