//! Decides whether a COMMIT may return before a quorum has it, and suspends that write-behind for deletions, backups and
//! the node's stop.

use std::sync::Arc;

use parking_lot::Mutex;

use super::PendingQueues;
use crate::pending::PendingChanges;
use litefs_py_base::DatabaseName;

/// Each suspension names its database, or `None` for all of them.
pub(super) type Suspensions = Arc<Mutex<Vec<Option<DatabaseName>>>>;

/// Suspends write-behind for as long as this value exists. New commits then wait for the log, so the pending ones come
/// to an end.
pub struct Suspension {
    all: Suspensions,
    database: Option<DatabaseName>,
}

impl Drop for Suspension {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        if let Some(index) = all.iter().position(|suspended| *suspended == self.database) {
            all.swap_remove(index);
        }
    }
}

impl PendingQueues {
    /// The queue that takes a commit of this size, or `None` if the commit must wait for the log itself.
    pub(crate) fn write_behind_queue(
        &self,
        epoch: u64,
        database: &DatabaseName,
        bytes: u64,
    ) -> Option<Arc<PendingChanges>> {
        let queue = self.queue_with_write_behind(epoch).filter(|queue| queue.admits(bytes))?;
        (!self.is_suspended(database)).then_some(queue)
    }

    /// Whether no commit of this database may become pending now.
    pub(crate) fn is_suspended(&self, database: &DatabaseName) -> bool {
        self.suspensions
            .lock()
            .iter()
            .any(|suspended| suspended.as_ref().is_none_or(|name| name == database))
    }

    /// Keeps the commits of a database from becoming pending until the result is dropped. `None` stands for all
    /// databases.
    pub fn suspend(&self, database: Option<&DatabaseName>) -> Suspension {
        self.suspensions.lock().push(database.cloned());
        Suspension { all: Arc::clone(&self.suspensions), database: database.cloned() }
    }
}
