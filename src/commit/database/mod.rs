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
//! | Subject | Modules |
//! |---|---|
//! | The type and its state | [`lifecycle`], [`state`], [`monitor`], [`deferred`], [`handles`], [`status`] |
//! | The loop of the gate's events and effects | [`steps`], [`write_transaction`] |
//! | The mount's operations | [`file_operations`], [`file_writes`], [`immediate_writes`], [`syncs`], [`unmount`] |
//! | What programs may do | [`wal_write_checks`], [`journal_checks`], [`checkpoint_writes`], [`directory_check`], [`fencing`] |
//! | Locks on this node | [`locking`], [`lock_caches`], [`cached_write_lock`], [`daemon_locks`], [`exclusive_use`] |
//! | The cluster's write lock | [`cluster_lock`], [`leader_calls`], [`lock_holder`] |
//! | A COMMIT | [`open_transaction`], [`withheld`], [`committing`], [`prerequisites`], [`commit_waits`], [`verdicts`] |
//! | Encoding a transaction | [`ltx_builder`], [`staging`], [`commit_time`] |
//! | Pending commits | [`tail`], [`write_behind`], [`group_commits`], [`group_reads`] |
//! | Other nodes' transactions | [`apply_loop`], [`applier`], [`installation`], [`local_copy`] |
//! | The files | [`storage`], [`error_log`], [`main_file`], [`journal_mode`], [`wal_switch`], [`idle_close`] |
//! | Checkpoints | [`checkpointer`], [`checkpoint`], [`commit_index_sync`] |
//! | A restart of the daemon | [`restart_state`], [`restart`], [`inherited_writer`], [`inherited_commit`] |
//! | What all databases share | [`shared`], [`write_permission`], [`quorum_waits`], [`shared_batches`] |

mod applier;
mod apply_loop;
mod cached_write_lock;
mod checkpoint;
mod checkpoint_writes;
mod checkpointer;
mod cluster_lock;
mod commit_index_sync;
pub mod commit_time;
mod commit_waits;
mod committing;
mod daemon_locks;
mod deferred;
mod directory_check;
mod error_log;
mod exclusive_use;
mod fencing;
mod file_operations;
mod file_writes;
mod group_commits;
mod group_reads;
mod handles;
mod idle_close;
mod immediate_writes;
mod inherited_commit;
mod inherited_writer;
pub mod installation;
mod journal_checks;
mod journal_mode;
mod leader_calls;
mod lifecycle;
mod local_copy;
mod lock_caches;
mod lock_holder;
mod locking;
mod ltx_builder;
mod main_file;
mod monitor;
mod open_transaction;
mod prerequisites;
mod quorum_waits;
mod restart;
mod restart_state;
mod shared;
mod shared_batches;
pub mod staging;
mod state;
mod status;
mod steps;
mod storage;
mod syncs;
mod tail;
mod unmount;
mod verdicts;
mod wal_switch;
mod wal_write_checks;
mod withheld;
mod write_behind;
mod write_permission;
mod write_transaction;

pub(super) use leader_calls::send_release;
pub use lifecycle::Database;
pub(super) use lock_holder::local_holder;
pub use monitor::StateMonitor;
pub(super) use restart::resume;
pub use shared::{NodeNames, Shared};
pub use write_permission::{LOST_LOCK, LostLockCheck};
