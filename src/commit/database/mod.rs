//! One SQLite database on this node, from a file operation on the FUSE mount to its answer.
//!
//! Programs run an unmodified SQLite on the database's files. This directory turns their lock requests and writes into
//! replicated transactions, and applies the transactions of other nodes beneath them. These terms recur:
//!
//! - The *gate* ([`litefs_py_logic::gate`]) is a pure state machine that has the database's lock tables, and decides
//!   whether a local writer or the transactions of other nodes use the files next.
//! - A *hold* is the time for which one program has SQLite's write lock.
//! - The *commit point* is the file operation that completes a transaction. The daemon withholds it until the Raft log
//!   has accepted or refused the transaction, which is the *verdict*.
//! - A *pending* commit is one whose commit point was performed before the verdict. The frames of the pending commits
//!   are the *tail* of the WAL.
//!
//! There are three layers.
//!
//! **Requests** come from outside, and drive a [`Database`]:
//!
//! - [`file_operations`] receives the mount's operations, and passes them to [`locking`], [`file_writes`] or [`syncs`].
//! - [`installation`] installs a snapshot, and [`restart`] resumes after a restart of the daemon.
//!
//! **[`Database`]** runs the loop of the gate, in which an event has effects that lead to further events:
//!
//! - [`lifecycle`] defines the type, and [`steps`] carries out what the gate decides.
//! - [`committing`] proposes a transaction and acts on the verdict, and [`tail`] does so for pending commits.
//!   [`group_commits`] lets the commits of several connections share one proposal.
//! - [`lock_caches`] lets programs keep locks between transactions. [`background`] schedules the daemon's own work.
//!
//! **Its parts** do not know `Database`, and never step the gate:
//!
//! - The [`monitor`] has the mutex, which guards the [`state`]. That includes the gate, the [`open_transaction`] with
//!   its [`withheld`] commit point, the open [`handles`], the [`journal_mode`] and the [`restart_state`].
//! - Outside the mutex are the files ([`storage`], with [`commit_time`] and the [`error_log`]), and what all databases
//!   have in common ([`shared`]).
//! - [`plain_writes`], the [`applier`], [`checkpoint`] and [`local_copy`] borrow the files and the monitor for one
//!   operation. [`write_checks`] and [`exclusive_use`] are functions for a caller that holds the mutex.
//! - [`ltx_builder`] and [`staging`] encode a transaction, and [`leader_calls`] asks for the cluster's write lock.

mod applier;
mod background;
mod checkpoint;
pub mod commit_time;
mod committing;
mod error_log;
mod exclusive_use;
mod file_operations;
mod file_writes;
mod group_commits;
mod handles;
pub mod installation;
mod journal_mode;
mod leader_calls;
mod lifecycle;
mod local_copy;
mod lock_caches;
mod locking;
mod ltx_builder;
mod monitor;
mod open_transaction;
mod plain_writes;
mod restart;
mod restart_state;
mod shared;
pub mod staging;
mod state;
mod steps;
mod storage;
mod syncs;
mod tail;
mod withheld;
mod write_checks;

pub(super) use leader_calls::{local_holder, send_release};
pub use lifecycle::Database;
pub use monitor::StateMonitor;
pub(super) use restart::resume;
pub use shared::{LOST_LOCK, LostLockCheck, NodeNames, Shared};
