//! The Raft group: who belongs to it, and who leads it.
//!
//! [`members`] founds a group and changes its members. [`joining`] says whether this node may take part, and [`joiner`]
//! brings in a node without a log. [`elections`] replaces a silent or dead leader according to the [`timers`], and
//! [`transfer`] hands the leadership over gracefully.
//! [`read_index`] confirms the leadership for a linearizable read. [`status`] publishes what openraft's metrics say,
//! and [`view`] asks openraft's core where those would be too old.

pub mod elections;
pub mod joiner;
pub mod joining;
pub mod members;
pub mod read_index;
pub mod status;
pub mod timers;
pub mod transfer;
pub mod view;
