//! The write path: lock, propose, wait, answer.
//!
//! One COMMIT is one straight walk. The mount hands each operation on a database's files to [`database`]. The
//! [`gate`] says who may write. `capture` says which write completes a transaction: that one is withheld.
//! The transaction's pages go through [`consensus`] into the Raft log, and only when this node's own applied log
//! has the verdict, the withheld write is done and answered. On the other nodes the same entry is applied beneath the
//! open readers. [`transfer`] brings whole databases in and out.
//!
//! Promises kept here: no-lost-ack and invisible-until-committed (the commit point is withheld until
//! the verdict), one-history (each transaction carries the position it was made on), bounded-answer
//! (every wait has a deadline), readers-go-on (nothing here waits on a reader in WAL mode).
//!
//! May know: raft, store, cluster, capture, locks, mesh's calls through [`consensus::group`].

mod among_files;
mod announcements;
mod closing;
mod consensus;
mod counters;
mod database;
mod databases;
mod fencing;
pub mod file_api;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod gate;
mod notice;
mod own_database;
mod patience;
mod process;
mod service;
mod settings;
mod stop;
mod transfer;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use among_files::Except;
pub use consensus::arbiter::{Arbiter, Holder};
pub use consensus::group as peers;
pub use consensus::propose::Proposer;
pub use consensus::rpc::METHOD;
pub use counters::Counters;
pub use database::{Database, Shared};
pub use databases::{AllDatabases, Listener};
pub use service::{Fetching, Service};
pub use settings::{LiveSettings, NODE_SILENT, Settings};
pub use stop::before_stopping;
pub use transfer::{Intake, Uploads, look_through};

/// Takes a mutex. A thread that panicked while it held one has already been reported; what it
/// guarded is checked by checksums, so others go on rather than panic too.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
