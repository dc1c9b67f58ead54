//! Moves transactions from the WAL into the database file, and makes them durable.

mod by_application;
mod durability;
mod end_of_wal;
mod vfs;

pub use vfs::CheckpointMode;
