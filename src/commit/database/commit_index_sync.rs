//! Keeps a database file from getting ahead of what the Raft log replays after a power loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::shared::Shared;
use litefs_py_base::ports::CommittedMark;

/// Lets the store sync the log's commit index on disk, which it does before it writes pages into a database file.
pub struct CommitIndexSync {
    shared: Arc<Shared>,
    /// The commit index is durable up to this entry.
    covered: AtomicU64,
}

impl CommitIndexSync {
    pub fn new(shared: &Arc<Shared>) -> Self {
        Self { shared: Arc::clone(shared), covered: AtomicU64::new(0) }
    }
}

impl CommittedMark for CommitIndexSync {
    fn sync(&self) -> std::io::Result<()> {
        let applied = self.shared.applied.borrow().index;
        self.shared.group.sync_committed_mark()?;
        self.covered.fetch_max(applied, Ordering::AcqRel);
        Ok(())
    }

    fn covers(&self, index: u64) -> bool {
        index <= self.covered.load(Ordering::Acquire)
    }
}
