//! The tables of the tree, within one SQLite transaction. Nothing here knows of the cluster or the kernel.
//!
//! [`Tables`] hands out one type for each table. These use each other only downwards: [`actions`] and [`expiry`] use
//! [`contents`], which uses [`entries`], [`pieces`] and [`blocks`]. All run their SQL through the [`Transaction`].

mod actions;
mod all;
mod blocks;
mod contents;
mod entries;
mod entry;
mod expiry;
#[cfg(test)]
pub mod fixtures;
mod layout;
mod leases;
mod lock_waiters;
mod locks;
mod loose_files;
mod marks;
mod pages;
mod patches;
mod pieces;
pub mod schema;
mod transaction;
mod voters;
mod xattrs;

pub use actions::{Action, NewAttributes, NewContent, NewPiece};
pub use all::Tables;
pub use entry::{
    Entry, Expected, FileId, Name, Permissions, ROOT, Subject, TOMBSTONE, join, stamp_of_whole_file,
};
pub use expiry::{ExpiryTimers, UnusedRow};
pub use layout::{
    HOLE, PieceId, RANGE_PIECES, block_of, can_be_patched, differences, from_bytes, in_block,
    is_loose, is_patch, is_worth_a_block, patch_id, pieces_of_range, row_of, to_bytes,
};
pub use lock_waiters::Wanted;
pub use locks::{FileLock, Locker};
pub use patches::Patch;
pub use pieces::Piece;
pub use schema::{FILE_BYTES_MAX, check_size};
pub use transaction::{EXPIRY, Transaction, now_ns};

pub use litefs_py_blocks::PIECE_BYTES;
