//! The content of large files, as immutable files beside the tree (docs/internals/decisions/blocks-beside-the-tree.md).
//!
//! A [`Block`] has up to 4 MiB of one file. Each node keeps its blocks in a [`BlockStore`]. [`Blocks`] sends a block to
//! a quorum, and fetches one that this node lacks. Blocks travel over connections of their own, and never through the
//! Raft log. This crate does not know which blocks are in use: the tree says that.
#![forbid(unsafe_code)]

mod aside;
mod block;
mod error;
mod peer;
mod release;
mod replication;
mod server;
mod shared;
mod store;
#[cfg(test)]
mod tests;
mod wire;

pub use block::{BLOCK_BYTES, Block, BlockId, CHUNK_BYTES, Content, PIECE_BYTES};
pub use error::{Absence, BlockError};
pub use replication::Quorums;
pub use shared::{Blocks, Pin};
pub use store::{BlockStore, GROUP_IDS, RESERVE_BYTES, reserve_on};
pub use wire::Released;
