//! Bars the open handles of a database from writing again, which is called *fencing* them ([`super::handles`]).

use std::sync::atomic::Ordering;

use super::lifecycle::Database;

impl Database {
    /// Fences all handles that are open now. The node does this before it starts an application, so that a leftover
    /// process of an earlier run cannot overwrite newer data.
    pub(crate) fn fence_open_handles(&self) {
        let mut state = self.state.lock();
        state.handles.fence_all();
        // A group commit that is in the WAL comes from the fenced handles too.
        state.group_commit.is_fenced = self.has_group_commit();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        state.record_for_restart(&self.storage);
    }
}
