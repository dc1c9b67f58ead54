//! The daemon's own SQL on a replicated database.
//!
//! SQLite sees one position of the database as a file ([`view`], [`vfs`]). What it writes stays in memory, and becomes a
//! transaction for the log ([`connection`]). It reaches the files as another node's transaction does.

mod connection;
mod vfs;
mod view;

pub use connection::{OwnConnection, OwnTransaction};
