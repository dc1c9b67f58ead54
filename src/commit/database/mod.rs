//! One database on this node, from an operation of the mount to its answer.
//!
//! There are three layers, and each knows only those below it.
//!
//! **Requests** come from outside, and drive a [`Database`]:
//!
//! - [`file_operations`] receives the mount's operations, and passes them to [`locking`] or [`file_writes`].
//! - [`installation`] installs a snapshot, and [`restart`] resumes after a restart of the daemon.
//!
//! **[`Database`]** has the loop of the gate, in which an event has effects that lead to further events:
//!
//! - [`lifecycle`] defines the type, and [`steps`] carries out what the gate decides.
//! - [`committing`] proposes a transaction and acts on the verdict, and [`tail`] does so for pending commits.
//!   [`group_commits`] lets the commits of several connections share one proposal.
//! - [`write_lock_cache`] lets the native library keep the write lock. [`background`] schedules the daemon's own work.
//!
//! **Its parts** do not know `Database`, and never step the gate:
//!
//! - The [`monitor`] has the mutex, which guards the [`state`]. That consists of the gate, the [`open_transaction`], the
//!   open [`handles`], the waiting [`requests`], the [`lock_caches`], the [`journal_choice`], the [`lock_holder`], the
//!   [`idle`] timer and the [`restart_state`]. What has to wait until the mutex is released is [`deferred`].
//! - Outside the mutex are the files ([`storage`], with [`commit_time`] and the [`error_log`]), the [`checkpoint`]
//!   schedule, the [`wal_switch`], and what all databases have in common ([`shared`], with [`corrupt_pages`], and
//!   [`unshown`]).
//! - [`plain_writes`], the [`applier`], [`file_upkeep`] and [`local_copy`] borrow the files and the monitor for one
//!   operation. [`write_checks`], [`exclusive_use`] and [`write_end`] are rules for a caller that holds the mutex.
//! - [`ltx_builder`] and [`staging`] encode a transaction, and [`leader_calls`] talks to the leader.

mod applier;
mod background;
mod checkpoint;
mod commit_stage;
pub mod commit_time;
mod committing;
mod corrupt_pages;
mod deferred;
mod error_log;
mod exclusive_use;
mod file_operations;
mod file_upkeep;
mod file_writes;
mod group_commits;
mod handles;
mod idle;
pub mod installation;
mod journal_choice;
mod leader_calls;
mod lifecycle;
mod local_copy;
mod lock_caches;
mod lock_holder;
mod locking;
mod ltx_builder;
mod monitor;
mod open_transaction;
mod other_history;
mod plain_writes;
mod requests;
mod restart;
mod restart_state;
mod shared;
pub mod staging;
mod state;
mod steps;
mod storage;
mod syncs;
mod tail;
mod unshown;
mod wal_switch;
mod withheld;
mod write_checks;
mod write_end;
mod write_lock_cache;

pub(super) use leader_calls::tell_release;
pub use lifecycle::Database;
pub(super) use lock_holder::local_holder;
pub use monitor::StateMonitor;
pub(super) use restart::resume;
pub use shared::{LOST_LOCK, LostLocks, Names, Shared};
pub(super) use unshown::Unshown;
