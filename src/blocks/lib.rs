//! Stores and replicates the content of large files, which would be too costly to pass through the Raft log
//! ([decision](../../docs/internals/decisions/blocks-beside-the-tree.md)).
//!
//! A [`Block`] is an immutable file with up to 4 MiB of one large file, and [`Content`] is its bytes in memory. Each
//! node keeps its blocks in a [`BlockStore`]. [`Blocks`] sends a block to a quorum, and fetches one that this node
//! lacks, over connections of their own. This crate does not know which blocks are in use. That is stored in the
//! *tree*, the replicated SQLite database of all ordinary files, which belongs to the crate `files`.
#![forbid(unsafe_code)]

mod aside;
mod block;
mod error;
mod released;
mod replication;
mod shared;
mod store;
#[cfg(test)]
mod tests;
mod wire;

pub use block::{BLOCK_BYTES, Block, BlockId, CHUNK_BYTES, Content, PIECE_BYTES};
pub use error::{Absence, BlockError};
pub use replication::FetchSources;
pub use shared::{BlockPin, Blocks};
pub use store::{BlockStore, GROUP_IDS, RESERVE_BYTES, reserve_on};
pub use wire::Released;
