//! Tells `litefs-py status` which writes only this node has: those in drafts, and the changes of applications with
//! *write-behind*, whose calls return before a quorum has the change.

use std::sync::Arc;
use std::time::Duration;

use super::{WRITEBACK_DELAY, Writeback};
use crate::open::OpenFile;
use crate::records::RecordRun;
use crate::tables::now_ns;

impl Writeback {
    /// Returns the paths of the files that only this node has, because an attempt to publish them failed. It also lists
    /// the directory of each application whose write-behind has left changes uncommitted for too long.
    pub fn unpublished(&self) -> Vec<String> {
        let path_if_overdue = |open: &Arc<OpenFile>| {
            let state = &open.draft.lock().state;
            if !(state.stage.is_overdue() && state.is_unpublished()) {
                return None;
            }
            // If the tree has no path for the file, use the one that the draft remembers.
            let path = self
                .context
                .tree
                .path(state.entry.id)
                .unwrap_or_else(|_| state.handle_details.path.clone());
            Some(String::from_utf8_lossy(&path).into_owned())
        };
        let old_records = self
            .context
            .committer
            .uncommitted_runs()
            .into_iter()
            .filter(|records| records.age() >= Some(WRITEBACK_DELAY));
        let mut paths: Vec<_> =
            self.context.open_files.all().iter().filter_map(path_if_overdue).collect();
        // Write-behind leaves two things uncommitted: the records of changes to files, and the commits of databases.
        paths.extend(
            old_records.filter(RecordRun::has_write_behind).map(|records| records.writer.directory),
        );
        paths.extend(
            self.context.tree.databases.cluster().pending().overdue_databases(WRITEBACK_DELAY),
        );
        paths
    }

    /// Returns the age of the oldest write that only this node has. It is zero only if there is none.
    pub fn unpublished_age(&self) -> Duration {
        let first_ns = |open: &Arc<OpenFile>| {
            let state = &open.draft.lock().state;
            state.is_unpublished().then_some(state.edits.first_ns)
        };
        let oldest_ns = self.context.open_files.all().iter().filter_map(first_ns).min();
        let of_drafts = oldest_ns
            .map(|oldest_ns| Duration::from_nanos((now_ns() - oldest_ns).max(0).cast_unsigned()));
        // Take the oldest of the drafts, the records and the commits of databases. `None` is less than any age.
        of_drafts
            .max(self.context.committer.oldest_uncommitted_age())
            .max(self.context.tree.databases.cluster().pending().oldest_commit_age())
            .map_or(Duration::ZERO, |age| age.max(Duration::from_millis(1)))
    }
}
