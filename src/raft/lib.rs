//! Raft for the nodes of a cluster: every node applies the same log entries in the same order.
//!
//! [`RaftNode`] is the running node. The crate `commit` proposes entries to it, and implements the [`Replica`], which
//! is told of each entry that is applied. The protocol itself is openraft's, and this crate adds the rest:
//! - `log` is the log on disk. `state_machine` applies it, and `compaction` purges it once `state_file` has the state.
//! - `network` carries the messages over the [`links`] between the nodes, in the formats of `wire`.
//! - `snapshot` copies the databases to a node that is too far behind.
//! - `group` holds elections, confirms reads, and brings in a node that has lost its log.
//! - `history` notices logs that have forked, because machines were restored from older copies.
//! - `witness` lets one of two nodes work alone, with the vote of a third machine that has no data.
//! - `offline` changes the directory of a stopped node for the operator.
//!
//! What it promises:
//! - **no-lost-ack**: an entry is committed once a majority holds it durably. After a crash a node
//!   finds again what was durable, or it does not start.
//! - **one-history**: there is one log, and a proposal is valid only for one leader and its term.
//! - **one-primary**: each term has at most one leader (Raft paper §5.2). No clock is trusted.
//! - **caught-up**: only a node whose log has all committed entries can be elected (§5.4.1).
//! - **bounded-answer**: every wait for another node ends after a known time.
//! - **converges**: a node that was away gets the entries that it lacks, or a snapshot.
//! - **nothing-discarded**: a node halts rather than give up entries that it knows to be committed.
//!
//! The module that keeps a rule behind these promises states it under "Rules", with the failure that it prevents.
//!
//! The crate uses `store` for databases that arrive as files, and
//! `ltx` for compressed pages and their checksums. No other crate uses openraft. Everything on disk
//! and between nodes has types and versions of our own.
#![forbid(unsafe_code)]

mod blocking;
mod compaction;
mod config;
mod endpoints;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod group;
mod history;
pub mod links;
mod log;
mod membership;
mod network;
mod node;
mod offline;
mod replica;
mod snapshot;
mod spare_streams;
mod state_file;
mod state_machine;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod transfer_progress;
mod types;
mod wire;
mod witness;

pub use config::{CheckRoom, Compaction, Dial, RaftConfig};
pub use error::{ProposeError, RaftError};
pub use group::members::FormerVoters;
pub use group::status::{Leadership, Role};
pub use log::LogConfig;
use log::LogError;
pub use log::staged::{NoStagedFiles, StagedDirectory, StagedFiles, StagedName, stage};
pub use membership::Membership;
pub use network::server::RaftHandlers;
pub use node::RaftNode;
pub use offline::{Survivor, create_group, force_new_cluster, has_log, inspect_survivor};
pub use replica::{Applied, Content, IncomingDatabase, OutgoingDatabase, PageReader, Replica};
use state_file::StateFileError;
pub use transfer_progress::{DatabaseTransfer, Stage};
pub use types::{Member, Members};
use wire::WireError;
pub use witness::WitnessReport;
