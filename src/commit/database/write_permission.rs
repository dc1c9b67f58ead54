//! Says whether this node, and a process on it, may write.
//!
//! A read-only node may not. The directory of a supervised application may be written only by the node that has the right
//! to run that application, its *grant*. And a process that has lost a lock on an ordinary file may commit nothing.

use std::collections::BTreeSet;

use super::shared::Shared;
use litefs_py_base::{DatabaseName, NodeId};

/// Says whether a process has *lost* a lock on an ordinary file: its lease has run out, so another node may have it.
pub type LostLockCheck = Box<dyn Fn(u32) -> bool + Send + Sync>;

/// Why the changes of such a process are refused.
pub const LOST_LOCK: &str = "the program's lock could not be renewed, and another node may have it; close the locked \
                             file, and lock it again";

impl Shared {
    /// False if the database is in the directory of an application for which this node has no grant.
    pub fn is_granted(&self, name: &DatabaseName) -> bool {
        self.applications.borrow().may_write(self.group.own_id(), name.as_str().as_bytes())
    }

    /// Sets the function behind [`Self::has_lost_lock`]. Call it once, before anything is served.
    pub(crate) fn set_lost_lock_check(&self, lost_lock_check: LostLockCheck) {
        let _ = self.lost_lock_check.set(lost_lock_check);
    }

    /// Whether the process has lost a lock on an ordinary file. It must not commit then, because the next holder of
    /// that lock may do the same work.
    pub(crate) fn has_lost_lock(&self, pid: u32) -> bool {
        self.lost_lock_check.get().is_some_and(|has_lost_lock| has_lost_lock(pid))
    }

    /// Whether the mount is read-only, or the database belongs to an application that another node runs.
    pub fn is_read_only_for(&self, name: &DatabaseName) -> bool {
        self.is_read_only() || !self.is_granted(name)
    }

    pub fn is_read_only(&self) -> bool {
        self.admission.is_read_only()
    }

    /// Makes the mount read-only until [`Self::resume_writes`].
    pub fn suspend_writes(&self) {
        self.admission.suspend();
    }

    pub fn resume_writes(&self) {
        self.admission.resume();
    }

    /// Makes the mount read-only if this node is one of Raft's learners, and writable otherwise. A connection that is
    /// opened on a read-only mount gets `SQLITE_READONLY` for a write. One that was open before finds the database
    /// locked.
    pub(crate) fn set_learners(&self, learners: &BTreeSet<NodeId>) {
        let read_only = learners.contains(&self.group.own_id());
        let was_read_only = self.admission.set_learner(read_only);
        if was_read_only != read_only {
            tracing::info!(read_only, "the mount's read-only mode has changed");
        }
    }
}
