//! The tables of the tree, within one SQLite transaction. Nothing here knows of the cluster or the kernel.

mod entries;
mod locks;
mod pieces;
mod schema;
#[cfg(test)]
mod tests;

pub use entries::{Entry, FileId, Permissions, ROOT, join};
pub use locks::{FileLock, Locker};
pub use pieces::{FILE_BYTES_MAX, HOLE, PIECE_BYTES, Piece, PieceId, check_size, pack, unpack};
pub use schema::{Tables, now_ns};
