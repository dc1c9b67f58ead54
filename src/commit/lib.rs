//! The write path: lock, propose, wait, answer.
//!
//! The mount passes each operation on a database's files to [`database`]. The [`gate`] decides who may write. `capture`
//! finds the write that completes a transaction, and that write is withheld. The transaction's pages go through
//! [`consensus`] into the Raft log. The withheld write is performed and answered only when this node's own applied log
//! has the verdict. The other nodes apply the same entry beneath their open readers. [`transfer`] imports and exports
//! whole databases.
//!
//! [`AllDatabases`] is the front, and hands its work to these modules:
//!
//! | Module | Job |
//! |---|---|
//! | [`catalog`] | Finds, adds and removes databases, with their [`last_entries`] and recent [`deletions`] |
//! | [`replica`], [`log_entries`] | Take Raft's calls, and hand each entry to its proposer or its database |
//! | [`visibility`] | Waits until readers see what is committed |
//! | [`cluster_view`] | Tells the files what this node knows of the cluster |
//! | [`own_database`], [`own_proposals`] | Commit the daemon's own transactions and records |
//! | [`pending`] | Sends the commits that write-behind has answered early |
//! | [`announcements`], [`announced_changes`] | Tell other nodes of changes of the tree, and hold their readers back |
//! | [`ordinary_files`] | Turns a file into a database, and back |
//! | [`long_work`] | Shows the progress of conversions and large transactions, and ends them for a stop |
//! | [`member_survey`], [`service`] | Ask other nodes, and answer them |
//! | [`closing`], [`admission`] | End the writing for a stop or a restart |
//!
//! Promises kept here: no-lost-ack and invisible-until-committed (the commit point is withheld until
//! the verdict), one-history (each transaction carries the position it was made on), bounded-answer
//! (only the wait for a verdict has no deadline, and it ends with its caller), readers-go-on (nothing
//! here waits on a reader in WAL mode).
#![forbid(unsafe_code)]

mod admission;
mod announced_changes;
mod announcements;
mod batches;
mod catalog;
mod closing;
mod cluster_view;
mod consensus;
mod counters;
mod database;
mod databases;
mod deletions;
pub mod file_api;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod last_entries;
mod log_entries;
mod long_work;
mod member_survey;
mod notice;
mod old_formats;
mod ordinary_files;
mod own_database;
mod own_epochs;
mod own_proposals;
mod pending;
mod replica;
mod retry;
mod service;
mod settings;
mod stop;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod transfer;
mod unavailable;
mod visibility;

pub use announcements::Announced;
pub use cluster_view::ClusterView;
pub use consensus::arbiter::Arbiter;
pub use consensus::callers::{CALLER_POLL_INTERVAL, Caller, Callers};
pub use consensus::group as peers;
pub use consensus::rpc::Usage;
pub use consensus::rpc::WRITE_METHOD;
pub use database::{Database, LOST_LOCK, Shared, StateMonitor};
pub use databases::AllDatabases;
pub use long_work::{Job, LongWork};
pub use ordinary_files::Except;
pub use own_database::{OwnOutcome, WriteReservation};
pub use own_epochs::{KERNEL_DELAY, SOLE_WRITER_CACHE_EXPIRY, SOLE_WRITER_CACHE_TIME};
pub use own_proposals::Undecided;
pub use pending::{
    AllPending, AnnouncedBatch, DraftSource, PendingChanges, RecordStore, Suspension, Unsettled,
};
pub use service::{Fetching, Service};
pub use settings::{NODE_SILENT, Settings};
pub use stop::before_stopping;
pub use transfer::import::look_through;
pub use transfer::uploads::{Intake, Uploads};
