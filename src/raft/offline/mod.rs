//! Reads and changes the Raft directory of a stopped node, for two commands of the operator.
//!
//! The directory has the Raft log and the *state file*, which is the replicated state (the cluster's metadata and the
//! position of each database) as of one entry.
//!
//! - `litefs-py convert` creates the directory for a cluster whose databases exist already ([`found_group`]).
//! - `litefs-py recover` continues with one node, the *survivor*, when the others are lost for good. [`inspect_survivor`]
//!   shows what the node has, and [`force_new_cluster`] makes it the only member.

pub mod founding;
pub mod survivor;
