//! The write gate of one database on one node: who may lock, who may write, and when the transactions
//! of other nodes go into the files.
//!
//! SQLite keeps its writers apart by byte locks. The gate has the lock tables of the database file and
//! of the wal-index. It grants the one byte that makes a writer only while this node has the cluster's
//! write lock, and the database is as far as the log was when that was granted. Transactions of other
//! nodes wait in its queue until nobody writes here.
//!
//! The gate is a pure state machine. Its owner passes each [`Event`] with the current [`Conditions`], and gets back
//! [`Effect`]s: answers, calls, timers and work on the files. The owner carries them out in order before it passes the
//! next event. The gate has no mutex, thread, clock or I/O. So `tests/model` checks this very code, and the whole state
//! is one value that can be serialised.
//!
//! One COMMIT in WAL mode:
//!
//! 1. [`Event::Lock`] asks for byte 120 of the wal-index. Unless the node still has the cluster's lock,
//!    [`Effect::CallLeader`] asks for it, and [`Event::Granted`] brings it.
//! 2. [`Effect::BeginWrite`] lets the application write.
//! 3. [`Event::CommitPoint`] says that its transaction is on its way, [`Event::Committed`] that the log
//!    has it.
//! 4. [`Event::Unlock`] ends the write: [`Effect::EndWrite`] makes it visible.
//!
//! With write-behind, [`Event::Pending`] takes the place of step 3, and [`Event::TailCommitted`] follows at any later time.

mod applying;
pub mod cluster_lock;
mod deferred_transactions;
mod event;
mod exclusive_use;
mod fairness;
mod file_locks;
mod hold;
mod leader;
mod new_readers;
pub mod request;
mod requests;
mod retry_queue;
mod state;
mod step;
mod tail;
#[cfg(test)]
mod tests;
mod turn;
mod writing;

pub use cluster_lock::ClusterLock;
pub use event::{Answer, Conditions, Effect, Event, Mode};
pub use file_locks::FileLocks;
pub use hold::{Hold, Phase};
pub use request::{
    CHECKPOINT_SLOT, Conflict, Handle, LockOwner, LockRequest, Owner, RequestId, covers,
};
pub use state::{Gate, Life, Queued, SnapshotLock, Tail};
