//! Types that every room may use: identifiers, positions, the configuration, the reports of a node,
//! the clock, and the traits through which a lower room calls a higher one.
//!
//! Knows no other room. Does no I/O.

mod backoff;
mod boxed_future;
pub mod clock;
pub mod config;
pub mod console;
pub mod date;
pub mod engine;
pub mod hex;
pub mod ids;
mod journal_mode;
pub mod panics;
pub mod patterns;
pub mod ports;
pub mod position;
pub mod report;
pub mod text;

pub use backoff::Backoff;
pub use clock::{Clock, SystemClock};
pub use hex::hex;
pub use ids::{Boot, DatabaseName, EntryId, Incarnation, NameError, NodeId, TransactionId};
pub use journal_mode::JournalMode;
pub use position::{Checksum, Position, Txid};
pub use report::{applications, history, members, transfer};
