//! The *gate* of one database on one node decides who may lock it, who may write, and when the transactions of other
//! nodes go into its files.
//!
//! SQLite keeps its writers apart with byte-range locks, and the mount passes those to the gate. It grants the write
//! lock only while this node has the *cluster lock*, which the leader gives to one node at a time, and only when the
//! files have everything that was committed before. Transactions of other nodes wait in the gate's queue until nobody
//! writes here.
//!
//! The gate is a pure state machine. Its caller passes each [`Event`] with the current [`Conditions`], and gets back
//! [`Effect`]s: answers, calls, timers and work on the files. The caller carries them out in order before it passes the
//! next event. The gate has no mutex, thread, clock or I/O. So `tests/model` checks this very code, and the whole state
//! is one value that can be serialised.
//!
//! | Type | Part |
//! |---|---|
//! | [`Gate`] | The whole state. Each module adds the methods for its subject. |
//! | [`LockRequest`], [`FileLocks`] | One `fcntl` request, and the tables of the granted locks |
//! | [`ClusterLock`] | Whether this node has the leader's permission to write |
//! | [`Hold`], [`Phase`] | The present holder of the write lock, and how far its transaction is |
//! | [`Queued`] | A transaction of another node that waits to be applied |
//! | [`Tail`] | The commits in the WAL that have returned before the log has them |
//!
//! One COMMIT in WAL mode:
//!
//! 1. [`Event::Lock`] asks for byte 120 of the wal-index. Unless the node still has the cluster lock,
//!    [`Effect::RequestClusterLock`] asks for it, and [`Event::ClusterLockGranted`] brings it.
//! 2. [`Effect::BeginWrite`] lets the application write.
//! 3. [`Event::CommitPoint`] says that the transaction is being proposed, and [`Event::Committed`] that the log has it.
//! 4. [`Event::Unlock`] ends the write, and [`Effect::EndWrite`] makes the transaction visible.
//!
//! With write-behind, [`Event::CommitPending`] takes the place of step 3, and [`Event::TailCommitted`] follows at any later
//! time.

mod applying;
mod checkpoints;
pub mod cluster_lock;
mod daemon_connections;
mod deferred_transactions;
mod effect;
mod event;
mod exclusive_use;
mod fairness;
mod file_locks;
mod hold;
mod life_stage;
mod new_readers;
mod orphan;
pub mod request;
mod requests;
mod resumption;
mod retries;
mod state;
mod step;
mod tail;
#[cfg(test)]
mod tests;
mod turn;
mod wal_switch;
mod write_lock;

pub use cluster_lock::ClusterLock;
pub use effect::{Answer, Effect};
pub use event::Event;
pub use file_locks::FileLocks;
pub use hold::{Hold, Phase};
pub use request::{
    CHECKPOINT_SLOT, Conflict, Handle, LockOwner, LockRequest, Owner, RequestId, covers,
};
pub use state::{Gate, LifeStage, Queued, SnapshotLock, Tail};
pub use step::{Conditions, Mode};
