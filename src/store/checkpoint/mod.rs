//! Moves transactions from the WAL into the database file, and makes them durable so that the Raft log can be purged.
//!
//! [`durability::Checkpoints`] decides what is synced and in which order. The checkpoint itself is run by the bundled
//! SQLite, through the VFS in `vfs`.

pub mod durability;
mod vfs;

pub use vfs::CheckpointMode;
