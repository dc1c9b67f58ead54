//! The write path: lock, propose, wait, answer.
//!
//! The mount passes each operation on a database's files to [`database`]. The [`gate`] decides who may write. `capture`
//! finds the write that completes a transaction, and that write is withheld. The transaction's pages go through
//! [`consensus`] into the Raft log. The withheld write is performed and answered only when this node's own applied log
//! has the verdict. The other nodes apply the same entry beneath their open readers. [`transfer`] imports and exports
//! whole databases.
//!
//! Promises kept here: no-lost-ack and invisible-until-committed (the commit point is withheld until
//! the verdict), one-history (each transaction carries the position it was made on), bounded-answer
//! (every wait has a deadline), readers-go-on (nothing here waits on a reader in WAL mode).
#![forbid(unsafe_code)]

mod announcements;
mod batches;
mod closing;
mod consensus;
mod counters;
mod database;
mod databases;
mod deletions;
mod fencing;
pub mod file_api;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod notice;
mod ordinary_files;
mod own_database;
mod own_epochs;
mod records;
mod retry;
mod service;
mod settings;
mod stop;
mod transfer;

pub use announcements::Announced;
pub use consensus::arbiter::Arbiter;
pub use consensus::group as peers;
pub use consensus::rpc::WriteCall;
pub use database::{Database, Shared};
pub use databases::AllDatabases;
pub use ordinary_files::Except;
pub use own_database::Turn;
pub use own_epochs::{KERNEL_DELAY, SOLE_WRITER_CACHE_TIME};
pub use records::{EarlierRecords, RecordSource};
pub use service::{Fetching, Service};
pub use settings::{NODE_SILENT, Settings};
pub use stop::before_stopping;
pub use transfer::{Intake, Uploads, look_through};
