//! A node's side of the consensus: it proposes transactions, and takes the verdict from its own log.
//!
//! [`propose`] sends a command to the current leader until the applied log has a verdict on it. [`stage`] sends large
//! transactions ahead as files. [`arbiter`] runs on the leader, and grants the cluster's write lock of each database.
//! [`wait_limit`] says when a caller stops waiting, [`callers`] whether one was killed, and [`contact`] whether a quorum answers now.
//! [`rpc`] has the messages between nodes, and [`group`] is the interface to the cluster.

pub mod arbiter;
pub mod callers;
pub mod contact;
pub mod group;
pub mod propose;
pub mod rpc;
pub mod stage;
mod transaction_ids;
pub mod wait_limit;
