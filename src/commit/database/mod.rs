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
//! | The mount's operations | [`file_operations`], [`file_writes`], [`immediate_writes`], [`companion_files`], [`unmount`] |
//! | `fsync` | [`syncs`], [`journal_sync`] |
//! | What programs may do | [`wal_write_checks`], [`journal_checks`], [`checkpoint_writes`], [`directory_check`], [`fencing`] |
//! | Locks on this node | [`locking`], [`daemon_locks`], [`exclusive_use`] |
//! | Saving lock requests | [`lock_caches`], [`cached_write_lock`], [`read_marks`] |
//! | The cluster's write lock | [`cluster_lock`], [`leader_calls`], [`lock_holder`] |
//! | The open transaction | [`open_transaction`], [`write_tracker`], [`withheld`], [`commit_frame_write`] |
//! | A COMMIT | [`committing`], [`proposal`], [`prerequisites`], [`commit_waits`], [`verdicts`], [`accepted_commit`] |
//! | Encoding a transaction | [`first_page`], [`page_source`], [`ltx_builder`], [`staging`], [`commit_time`] |
//! | Pending commits | [`tail`], [`write_behind`], [`tail_rescue`], [`group_commits`], [`group_proposals`], [`group_reads`] |
//! | Other nodes' transactions | [`apply_loop`], [`applier`], [`installation`], [`local_copy`], [`divergence`] |
//! | The files | [`storage`], [`error_log`], [`main_file`], [`idle_close`] |
//! | The journal mode | [`journal_mode`], [`wal_suspension`], [`wal_switch`] |
//! | Checkpoints | [`checkpointer`], [`checkpoint`], [`commit_index_sync`] |
//! | A restart of the daemon | [`restart_state`], [`restart`], [`tail_restart`] |
//! | A transaction across a restart | [`inherited_writer`], [`inherited_commit`], [`inherited_pages`] |
//! | What all databases share | [`shared`], [`write_permission`], [`quorum_waits`], [`shared_batches`] |

mod accepted_commit;
mod applier;
mod apply_loop;
mod cached_write_lock;
mod checkpoint;
mod checkpoint_writes;
mod checkpointer;
mod cluster_lock;
mod commit_frame_write;
mod commit_index_sync;
pub mod commit_time;
mod commit_waits;
mod committing;
mod companion_files;
mod daemon_locks;
mod deferred;
mod directory_check;
mod divergence;
mod error_log;
mod exclusive_use;
mod fencing;
mod file_operations;
mod file_writes;
mod first_page;
mod group_commits;
mod group_proposals;
mod group_reads;
mod handles;
mod idle_close;
mod immediate_writes;
mod inherited_commit;
mod inherited_pages;
mod inherited_writer;
pub mod installation;
mod journal_checks;
mod journal_mode;
mod journal_sync;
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
mod page_source;
mod prerequisites;
mod proposal;
mod quorum_waits;
mod read_marks;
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
mod tail_rescue;
mod tail_restart;
mod unmount;
mod verdicts;
mod wal_suspension;
mod wal_switch;
mod wal_write_checks;
mod withheld;
mod write_behind;
mod write_permission;
mod write_tracker;
mod write_transaction;

pub(super) use leader_calls::send_release;
pub use lifecycle::Database;
pub(super) use lock_holder::local_holder;
pub use monitor::StateMonitor;
pub(super) use restart::resume;
pub use shared::{NodeNames, Shared};
pub use write_permission::{LOST_LOCK, LostLockCheck};
