//! The tables of the tree, within one SQLite transaction. Nothing here knows of the cluster or the kernel.

mod actions;
mod blocks;
mod entries;
mod expiry;
mod layout;
mod locks;
mod marks;
mod patches;
mod pieces;
mod schema;
#[cfg(test)]
mod tests;
mod upkeep;
mod xattrs;

pub use actions::{Action, Name, NewAttributes, NewContent, NewPiece};
pub use entries::{Entry, FileId, Permissions, ROOT, Subject, TOMBSTONE, join};
pub use expiry::ExpiryTimers;
pub use layout::{
    HOLE, PieceId, RANGE_PIECES, block_of, can_be_patched, from_bytes, in_block, is_loose,
    is_patch, is_worth_a_block, patch_id, pieces_of_range, to_bytes,
};
pub use locks::{FileLock, Locker, Wanted};
pub use patches::Patch;
pub use pieces::Piece;
pub use schema::{EXPIRY, Format, Tables, now_ns};

pub use litefs_py_blocks::PIECE_BYTES;
