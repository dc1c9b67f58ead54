//! The tables of the tree, within one SQLite transaction. Nothing here knows of the cluster or the kernel.

mod entries;
mod locks;
mod pieces;
mod schema;
#[cfg(test)]
mod tests;

pub use entries::{Entry, FileId, Permissions, ROOT, Subject, TOMBSTONE, join};
pub use locks::{FileLock, Locker, Wanted};
pub use pieces::{FILE_BYTES_MAX, HOLE, PIECE_BYTES, Piece, PieceId, check_size, pack, unpack};
pub use schema::{Tables, now_ns};
