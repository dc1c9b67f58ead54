//! With write-behind, the changes of an application return before a quorum has them. This module brings its *pending*
//! commits to the Raft log, and tells whoever waits for them
//! ([decision](../../../docs/internals/decisions/pending-commits.md)).
//!
//! The life of a pending commit:
//!
//! 1. Its database writes the commit frame, adds it to the [`PendingChanges`] of its *epoch*, and answers. An epoch is
//!    one period in which this node has the right to run the application, and [`PendingQueues`] has the queue of each.
//! 2. [`litefs_py_logic::pending`] decides when it is sent. It goes in a *bundle*, one log entry with the other commits
//!    and the application's *records*, which describe its changes of ordinary files.
//! 3. The log accepts or refuses the bundle. That *verdict* goes to each [`PendingDatabase`] of the bundle, and then to
//!    those who wait: a sync, every other change that must not overtake it, and the *output gate*, which holds the
//!    application's network output until a quorum has its changes.
//!
//! [`PendingChanges`] also sends the application's records, with or without write-behind. The [`RecordStore`] holds
//! them. The modes differ only in which calls wait.
//!
//! The output gate also waits for writes to open files, which [`DraftSource`] publishes for it.
//!
//! # Rules
//! - **A bundle counts only as a whole.** The log accepts a bundle only in its epoch, only if each of its transactions
//!   is based on its database's last state, and only as a whole. Without this, the second database survives without the
//!   first, or an old instance writes after its successor has started.
//! - **Planned steps wait for what is pending.** A planned move, a stop, a barrier and the backup's pause first wait
//!   for the pending changes. An export, a snapshot and the backup read only committed frames. Without this, they lose
//!   commits, or have a state that the log does not have.

mod all;
mod changes;
mod draft_writes;
mod ports;

pub use all::{PendingQueues, Suspension};
pub use changes::{InheritedCommits, PendingChanges, Unsettled};
pub use draft_writes::DraftSource;
pub use ports::{AnnouncedBatch, BundlePart, NodeContext, PendingDatabase, RecordStore};
