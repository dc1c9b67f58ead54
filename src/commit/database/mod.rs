//! One database on this node, from an operation of the mount to its answer.
//!
//! [`Database`] coordinates. Within this module, only its methods take the database's mutex, pass events to the gate and
//! answer requests:
//!
//! - [`lifecycle`] defines the type, and [`steps`] carries out what the gate decides.
//! - [`file_operations`] receives the mount's operations, and passes them to [`locking`] or [`file_writes`].
//! - [`committing`] proposes a transaction and acts on the verdict. [`apply`] applies those of other nodes.
//! - [`maintenance`] does the background work, and [`restart`] resumes after a restart of the daemon.
//!
//! The other modules are its parts, and do not know `Database`:
//!
//! - Outside the mutex are the files ([`storage`], with [`commit_time`]), the [`checkpoint`] schedule, the
//!   [`wal_switch`], and what all databases have in common ([`shared`], with [`corrupt_pages`]).
//! - The mutex guards the [`state`]. That consists of the gate, the [`open_transaction`], the open [`handles`], the
//!   waiting [`requests`], the [`lock_caches`], the [`journal_choice`], the [`lock_holder`], the [`idle`] timer and the
//!   [`restart_state`].
//! - [`write_checks`] and [`exclusive_use`] are rules that work on that state. [`ltx_builder`] and [`staging`] encode a
//!   transaction, and [`leader_calls`] talks to the leader.

mod apply;
mod checkpoint;
pub mod commit_time;
mod committing;
mod corrupt_pages;
mod exclusive_use;
mod file_operations;
mod file_writes;
mod handles;
mod idle;
mod journal_choice;
mod leader_calls;
mod lifecycle;
mod lock_caches;
mod lock_holder;
mod locking;
mod ltx_builder;
mod maintenance;
mod open_transaction;
mod requests;
mod restart;
mod restart_state;
mod shared;
pub mod staging;
mod state;
mod steps;
mod storage;
mod wal_switch;
mod write_checks;

pub use apply::Installing;
pub use lifecycle::Database;
pub(super) use lifecycle::Unshown;
pub use shared::{Names, Shared};
