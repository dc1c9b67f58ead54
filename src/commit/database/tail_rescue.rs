//! Saves write-behind commits for the operator if they never reach the Raft log.
//!
//! Such commits are the *tail* of the WAL, and the application was told that they had succeeded. A copy of the database
//! with them is *set aside* in two cases:
//!
//! - The log refuses them, because the application has moved to another node ([`Database::set_tail_aside`]).
//! - The machine reboots during an outage. The next start discards the WAL, but first makes the copy if it finds the
//!   *sync marker*, a file that says that the tail was synced to disk ([`Database::sync_tail_with_marker`]).

use std::sync::atomic::Ordering;
use std::time::SystemTime;

use super::lifecycle::Database;
use crate::counters::count;

impl Database {
    /// Saves a copy with the refused commits, before they are undone.
    pub(super) fn set_tail_aside(&self) {
        match self.store.pending_frames().set_aside(SystemTime::now()) {
            Ok(None) => {}
            Ok(Some(kept)) => {
                count(&self.shared.counters.set_aside);
                tracing::warn!(
                    database = %self.name, kept = %kept.display(),
                    "the application has moved before its last commits were replicated; they are set aside"
                );
            }
            Err(error) => tracing::warn!(
                database = %self.name, %error,
                "the application has moved before its last commits were replicated; they are dropped without a copy"
            ),
        }
    }

    /// Syncs the files, and writes the sync marker.
    pub(super) fn sync_tail_with_marker(&self) {
        let synced = self.store.pending_frames().mark_overdue();
        self.may_have_sync_marker.store(true, Ordering::SeqCst);
        if let Err(error) = synced {
            tracing::warn!(database = %self.name, %error, "commits that only this node has cannot be synced to its disk");
        }
        // The verdict may have come during the sync, and found no marker to remove.
        if self.store.history().tail().is_none() {
            self.remove_sync_marker();
        }
    }

    /// Removes the sync marker, now that the tail has ended.
    pub(super) fn remove_sync_marker(&self) {
        if self.may_have_sync_marker.swap(false, Ordering::SeqCst) {
            self.store.pending_frames().clear_overdue();
        }
    }
}
