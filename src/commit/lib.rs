//! The write path: it turns what SQLite does with its files on the FUSE mount into entries of the Raft log, and applies
//! the entries of other nodes to those files.
//!
//! One COMMIT takes these steps:
//!
//! 1. The mount passes each operation on a database's files to [`database`]. The *gate* ([`litefs_py_logic::gate`]), a
//!    state machine with SQLite's lock tables, grants the write lock once this node has the cluster's lock.
//! 2. [`litefs_py_logic::capture`] finds the write that completes the transaction, and that write is withheld.
//! 3. The transaction's pages go through [`consensus`] into the Raft log.
//! 4. This node's own applied log accepts or refuses the transaction, which is its *verdict*. Only then is the withheld
//!    write performed and answered. The other nodes apply the same entry beneath their open readers.
//!
//! The mount's directories and ordinary files are stored in an internal database, the *tree*, which takes the same
//! path.
//!
//! [`AllDatabases`] is the entry point, and hands its work to these modules:
//!
//! | Module | Job |
//! |---|---|
//! | [`catalog`] | Finds, adds and removes databases |
//! | [`deletion`] | Deletes a database on all nodes |
//! | [`replica`], [`entry_applier`] | Take Raft's calls, and hand each entry to its proposer or its database |
//! | [`visibility`] | Waits until readers see what is committed |
//! | [`cluster_view`] | Tells the code for ordinary files what this node knows of the cluster |
//! | [`own_database`], [`own_proposals`] | Commit the daemon's own transactions and commands |
//! | [`pending`] | Sends the commits that write-behind has answered early |
//! | [`announcements`] | Tells other nodes of changes of the tree, and holds their readers back |
//! | [`file_conversion`] | Turns a file into a database, and back |
//! | [`transfer`] | Moves whole databases: snapshots, imports, exports and repairs |
//! | [`long_work`] | Shows the progress of conversions and large transactions, and ends them for a stop |
//! | [`member_survey`], [`service`] | Ask other nodes, and answer them |
//! | [`closing`] | Ends the writing for a stop or a restart |
//!
//! This crate keeps these promises:
//!
//! - `no-lost-ack` and `invisible-until-committed`: a COMMIT that has returned is never lost, and nobody reads a
//!   transaction before it is committed, because its last write is withheld until the verdict.
//! - `one-history`: all nodes apply the same transactions in the same order. Each transaction carries the *position*
//!   (transaction number and checksum) on which it was made, and the log refuses a stale one.
//! - `bounded-answer`: no request hangs for ever. Only the wait for a verdict has no deadline, and it ends with its
//!   caller.
//! - `readers-go-on`: in WAL mode, replication does not block readers, and nothing here waits for a reader.
#![forbid(unsafe_code)]

mod announcements;
mod catalog;
mod closing;
mod cluster_view;
mod consensus;
mod counters;
mod database;
mod databases;
mod deletion;
mod entry_applier;
mod errors;
pub mod file_api;
mod file_conversion;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod lagging;
mod long_work;
mod member_survey;
mod old_formats;
mod own_database;
mod own_proposals;
mod pending;
mod replica;
mod retry;
mod service;
mod settings;
mod sole_writer;
mod stop;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod transfer;
mod visibility;

pub use announcements::TreeChange;
pub use cluster_view::ClusterView;
pub use consensus::arbiter::Arbiter;
pub use consensus::caller_watch::{CALLER_POLL_INTERVAL, Caller, CallerWatcher};
pub use consensus::group as peers;
pub use consensus::rpc::Usage;
pub use consensus::rpc::WRITE_METHOD;
pub use database::{Database, LOST_LOCK, Shared, StateMonitor};
pub use databases::AllDatabases;
pub use file_conversion::IgnoredPrograms;
pub use long_work::{Job, LongWork};
pub use own_database::{OwnOutcome, WriteReservation};
pub use own_proposals::UnconfirmedProposal;
pub use pending::{
    AnnouncedBatch, DraftSource, PendingChanges, PendingQueues, RecordStore, Suspension, Unsettled,
};
pub use service::{Service, StagedFetches};
pub use settings::{NODE_SILENT, Settings};
pub use sole_writer::{KERNEL_DELAY, SOLE_WRITER_CACHE_EXPIRY, SOLE_WRITER_CACHE_TIME};
pub use stop::before_stopping;
pub use transfer::import::verify_upload;
pub use transfer::uploads::{UploadImporter, Uploads};
