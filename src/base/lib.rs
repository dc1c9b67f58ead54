//! The types and helpers that every other crate of litefs-py may use. It depends on no other crate of the project.
//!
//! - Identifiers and states: [`NodeId`], [`DatabaseName`], [`Position`], [`QuorumSet`] and [`ClusterVersion`].
//! - The answers of the HTTP API as plain data: [`report`], of which [`engine`] and [`console`] re-export parts.
//! - Traits through which a lower crate calls a higher one: [`ports`].
//! - The machine: [`clock`], [`procfs`], [`accounts`], and changes to files that survive a power loss ([`durable`]).
//! - Files in the data directory that commands share with the node: [`approvals`], [`root_ticket`], [`upgrade`] and
//!   [`not_added`].
//! - What users write: [`text`], [`date`], [`patterns`], [`member_address`] and [`app_version`].
#![forbid(unsafe_code)]

pub mod accounts;
pub mod app_version;
pub mod approvals;
mod backoff;
pub mod binary;
pub mod clock;
mod cluster_version;
pub mod console;
pub mod date;
pub mod durable;
pub mod engine;
mod hex;
mod ids;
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
mod short_path;
mod sqlite;
pub mod text;
pub mod upgrade;

pub use backoff::Backoff;
pub use clock::{Clock, SystemClock};
pub use cluster_version::{ClusterVersion, UpgradeUnfinished};
pub use engine::EngineKind;
pub use hex::{hex, sha256_of, unhex};
pub use ids::{Boot, DatabaseName, EntryId, Incarnation, NameError, NodeId, TransactionId};
pub use position::{Checksum, Position, Txid};
pub use quorum::QuorumSet;
pub use report::{applications, history, members, releases, transfer};
pub use short_path::ShortPath;
pub use sqlite::{JournalMode, SQLITE_MAGIC};
