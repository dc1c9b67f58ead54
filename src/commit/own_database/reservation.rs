//! Reserves a database's cluster-wide write lock for one transaction of the daemon.
//!
//! [`OwnDatabases`] is how the daemon itself reads and commits, for example in the *tree*, the internal database of all
//! ordinary files. Its `catalog` has this node's databases, and `catalog.shared()` the node's view of Raft.
//!
//! The lock makes the nodes take turns. The Raft leader gives it to one node at a time, and *recalls* it when another
//! one waits. On this node, the database's *gate*, a state machine to which `database.step` feeds events, requests the
//! lock and gives it back. A *reservation* tells the gate to put a recall off. [`OwnDatabases::reserve`] works so:
//!
//! 1. The gate asks the leader for the lock.
//! 2. With the lock, the leader names the log entry of the database's last commit. The node waits until it has applied
//!    that entry, and its readers see it. If the lock is recalled meanwhile, step 1 is repeated ([`CatchUp`]).
//! 3. The node reserves the lock, and the caller gets a [`WriteReservation`] to hold while it commits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{OwnDatabases, POLL_INTERVAL};
use crate::database::Database;
use crate::errors::unavailable;
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;
use litefs_py_logic::gate::{self, ClusterLock};

/// An index above those of all log entries.
const ALL_ENTRIES: u64 = u64::MAX;

/// How long this node may keep the write lock for its transaction, even if the leader has recalled it. If this node's
/// disk hangs, the other nodes cannot change the tree for this long. Their programs' locks on ordinary files expire
/// unless they are renewed in the tree, so this is far shorter than the lease of those locks.
const TURN_MAX: Duration = Duration::from_secs(2);

/// Keeps the cluster's write lock on this node until it is dropped, or [`TURN_MAX`] has passed. It holds the database
/// whose lock it keeps, if any.
pub struct WriteReservation(Option<Arc<Database>>);

impl WriteReservation {
    /// Reserves nothing. The log refuses a transaction without a reservation if another node commits first.
    pub const NONE: Self = Self(None);
}

impl Drop for WriteReservation {
    fn drop(&mut self) {
        if let Some(database) = &self.0 {
            // This gives the cluster's write lock back to the leader.
            database.step(gate::Event::ClusterLockUnneeded);
        }
    }
}

/// Tracks whether a node that is behind each time it gets the lock is making progress.
///
/// Such a node normally gives the lock back when it is recalled. But a slow node would then be behind every time, and
/// never commit while the others do. So a node that makes progress may keep the lock while it catches up.
///
/// For example, the node gets the lock, lacks entry 10, and loses the lock to a recall. At its next turn it lacks entry
/// 12, but has reached 10. That is progress, so it reserves the lock until it has 12 too.
#[derive(Default)]
struct CatchUp {
    /// The log entry that the node lacked when it had the lock earlier.
    target_index: Option<u64>,
}

impl CatchUp {
    /// Notes that the node lacks the entry `needed_index`. Returns true if it has reached an earlier target meanwhile,
    /// which `needed_index` then replaces.
    fn note_progress(&mut self, needed_index: u64, has_reached: impl FnOnce(u64) -> bool) -> bool {
        let target_index = *self.target_index.get_or_insert(needed_index);
        let has_progressed = target_index < needed_index && has_reached(target_index);
        if has_progressed {
            self.target_index = Some(needed_index);
        }
        has_progressed
    }
}

impl OwnDatabases<'_> {
    /// Waits until this node has the cluster's write lock and has caught up. Fails at once without a quorum.
    pub fn reserve(
        self,
        name: &DatabaseName,
        deadline: Instant,
    ) -> Result<WriteReservation, TransferError> {
        let mut catch_up = CatchUp::default();
        let shared = self.catalog.shared();
        loop {
            if !shared.has_recent_quorum() {
                return Err(unavailable("no quorum answers in time"));
            }
            if Instant::now() >= deadline {
                return Err(unavailable(format_args!(
                    "this node was behind or other nodes were changing {name} for too long"
                )));
            }
            // A database that does not exist yet has no lock.
            let Some(database) = self.catalog.find(name) else { return Ok(WriteReservation::NONE) };
            if self.try_reserve(&database, &mut catch_up) {
                return Ok(WriteReservation(Some(database)));
            }
        }
    }

    /// Requests the lock, and returns true when it is reserved and this node has caught up. Returns false after
    /// [`POLL_INTERVAL`], or when the gate has given the lock up.
    fn try_reserve(self, database: &Arc<Database>, catch_up: &mut CatchUp) -> bool {
        let shared = self.catalog.shared();
        // This event makes the gate ask the leader for the lock.
        database.step(gate::Event::WriterExpected);
        let mut state = database.state().lock();
        let until = Instant::now() + POLL_INTERVAL;
        loop {
            // The lock is usable if the present leader knows of it, and it is not recalled, or else is still reserved.
            if let Some(lock) =
                state.gate.cluster_lock.usable(shared.leadership().term, shared.now())
            {
                let last_commit_index = lock.index;
                let applied_index = shared.applied.borrow().index;
                // Two things must be up to date: the node must have applied the log up to the last commit, and the
                // database's readers must see all entries that it was given. While a snapshot is being installed, the
                // second can hold without the first.
                if applied_index >= last_commit_index && state.gate.is_visible_up_to(ALL_ENTRIES) {
                    state.gate.reserve(shared.now() + TURN_MAX);
                    return true;
                }
                let has_reached =
                    |index| applied_index >= index && state.gate.is_visible_up_to(index);
                let may_keep_lock = catch_up.note_progress(last_commit_index, has_reached);
                if may_keep_lock {
                    state.gate.reserve(shared.now() + TURN_MAX);
                }
            }
            // Release the mutex until the gate has handled its next event.
            let has_stepped = database.state().wait_for_step(&mut state, until);
            if !has_stepped || state.gate.cluster_lock == ClusterLock::None {
                return false;
            }
        }
    }
}
