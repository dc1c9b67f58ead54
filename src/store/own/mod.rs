//! Lets the daemon itself run SQL on a replicated database.
//!
//! SQLite sees one state of the database as a file, through the VFS in [`vfs`]. Its writes stay in memory
//! ([`OwnConnection`], [`OwnPages`]), and become an [`OwnTransaction`] for the Raft log. That transaction is then
//! applied like one from another node.

mod connection;
mod vfs;
mod view;

pub use connection::{OwnConnection, OwnPages, OwnTransaction};
