//! Lets the daemon itself run SQL on a replicated database.
//!
//! SQLite sees one position of the database as a file ([`view`], [`vfs`]). Its writes stay in memory, and become a
//! transaction for the log ([`connection`]). That transaction is then applied like one from another node.

mod connection;
mod vfs;
mod view;

pub use connection::{OwnConnection, OwnTransaction};
pub use view::OwnPages;
