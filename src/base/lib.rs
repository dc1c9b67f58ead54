//! Types that every crate may use: identifiers, positions, the reports of a node,
//! the clock, the readers of `/proc`, changes to files that survive a power loss, and the traits through which a lower
//! crate calls a higher one.
#![forbid(unsafe_code)]

pub mod accounts;
pub mod app_version;
pub mod approvals;
mod backoff;
pub mod binary;
mod boxed_future;
pub mod clock;
mod cluster_version;
pub mod console;
pub mod date;
pub mod durable;
pub mod engine;
mod engine_kind;
mod hex;
mod ids;
mod journal_mode;
pub mod local_user;
pub mod member_address;
pub mod not_added;
pub mod panics;
pub mod parallel;
pub mod patterns;
pub mod ports;
mod position;
pub mod procfs;
mod quorum;
pub mod report;
pub mod root_ticket;
mod sha256;
mod short_path;
mod sqlite;
pub mod text;
pub mod upgrade;

pub use backoff::Backoff;
pub use clock::{Clock, SystemClock};
pub use cluster_version::{ClusterVersion, UpgradeUnfinished};
pub use engine_kind::EngineKind;
pub use hex::{hex, unhex};
pub use ids::{Boot, DatabaseName, EntryId, Incarnation, NameError, NodeId, TransactionId};
pub use journal_mode::JournalMode;
pub use position::{Checksum, Position, Txid};
pub use quorum::QuorumSet;
pub use report::{applications, history, members, releases, transfer};
pub use sha256::sha256_of;
pub use short_path::ShortPath;
pub use sqlite::SQLITE_MAGIC;
