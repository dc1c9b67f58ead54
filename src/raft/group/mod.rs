//! The Raft group: its members and its leader.
//!
//! [`bootstrap`] founds a group, [`joiner`] brings in a node without a log, [`members`] changes who
//! belongs to it. [`metrics`] follows what openraft reports about leader and members; [`status`]
//! has the types for that. [`elections`] replaces a silent or dead leader, and
//! [`transfer`] hands leadership over gracefully.

pub mod bootstrap;
pub mod elections;
pub mod joiner;
pub mod joining;
pub mod members;
pub mod metrics;
pub mod read_index;
pub mod status;
pub mod timers;
pub mod transfer;
pub mod view;
