//! Moves transactions from the WAL into the database file, and makes them durable.

pub mod durability;
mod vfs;

pub use vfs::CheckpointMode;
