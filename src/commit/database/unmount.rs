//! Cleans up after the programs that had a database open when the FUSE mount ended.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::lifecycle::Database;
use super::monitor::StateMonitor;
use super::storage::Storage;
use crate::file_api::Handle;
use litefs_py_store::StoreError;

/// How long the end of a mount waits for a transaction that is being applied.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the end of a mount checks whether that transaction is done.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl Database {
    /// Closes all handles and releases all locks after the mount has ended, because the kernel sends no release for
    /// them. It blocks the thread.
    pub fn close_all_handles(self: &Arc<Self>) {
        // A lock cache is shared memory in which a program keeps its locks between transactions. All are removed.
        self.end_lock_caches(|_| true);
        let mut state = self.state.lock();
        let was_open = state.handles.remove_all();
        let owners = state.gate.locks().applications();
        drop(state);
        if was_open && let Err(error) = replace_index(&self.storage, &self.state) {
            tracing::warn!(
                database = %self.name, %error,
                "programs that had the database open may read old rows; restart them"
            );
        }
        for (file, owner) in owners {
            // No handle is open any more, so the unlock names none.
            self.unlock_all(file, Handle(0), owner);
        }
    }
}

/// Gives the database a new wal-index, as soon as no transaction is being applied. Programs of an ended mount still
/// have the old one mapped, and get errors from it instead of stale rows.
fn replace_index(storage: &Storage, monitor: &StateMonitor) -> Result<(), StoreError> {
    let deadline = Instant::now() + APPLY_TIMEOUT;
    // A stop of the node can cancel the applying of a large transaction. Nothing writes then, although the gate still
    // says "applying".
    let is_apply_cancelled = || storage.shared().long_work.was_cancelled(storage.name());
    // The store holds the returned guard during the replacement, so that no applying begins. `None` makes it fail with
    // `Busy`.
    let lock_unless_applying = || {
        let state = monitor.lock();
        let is_writing = state.gate.is_applying() && !is_apply_cancelled();
        if is_writing { None } else { Some(state) }
    };
    loop {
        match storage.store().replace_index(lock_unless_applying) {
            Err(StoreError::Busy { .. }) if Instant::now() < deadline => {
                std::thread::sleep(APPLY_POLL_INTERVAL);
            }
            replaced => return replaced,
        }
    }
}
