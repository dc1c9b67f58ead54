//! A node's side of the consensus: it gets the right to write, proposes transactions to the Raft leader, and learns
//! from its own applied log whether they were accepted or refused, which is their *verdict*.
//!
//! - [`arbiter`] runs on the leader, and grants the cluster's write lock of each database.
//! - [`propose`] sends a command to the current leader until the applied log has a verdict on it. [`transaction_ids`]
//!   identifies the commands, and [`stage`] sends large transactions ahead as files.
//! - [`wait_limit`] says when a caller stops waiting, [`caller_watch`] whether it is being killed, and [`contact`]
//!   whether a quorum answers now.
//! - [`rpc`] has the messages between nodes, and [`group`] is the interface to Raft and the network.

pub mod arbiter;
pub mod caller_watch;
pub mod contact;
pub mod group;
pub mod propose;
pub mod rpc;
pub mod stage;
mod transaction_ids;
pub mod wait_limit;
