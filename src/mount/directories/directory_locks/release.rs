//! Releases a directory's lock in the cluster's lock table when no local process holds its `flock` any more.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{DIRECTORY_LOCK_HANDLE, DirectoryLocks, Sighting};
use litefs_py_base::procfs::{Descriptor, Flock};
use litefs_py_files::{FileError, Holder, Locker};

/// How often the daemon checks whether its locks are still held, because `LOCK_UN` causes no request.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// For how long a [`Sighting`] is kept of a lock that the node does not have. A call may still be acquiring it.
const SIGHTING_TIME: Duration = Duration::from_mins(1);

impl DirectoryLocks {
    /// Runs forever, and releases each lock when the kernel no longer shows it. That includes the locks that the previous
    /// daemon has taken.
    pub async fn keep_releasing_ended_locks(self: Arc<Self>) {
        loop {
            let held =
                self.files.locks.lockers(|holder| holder.handle == Some(DIRECTORY_LOCK_HANDLE));
            self.sightings.lock().retain(|locker, sighting| {
                held.contains(locker) || sighting.relied_on_at.elapsed() < SIGHTING_TIME
            });
            if held.is_empty() {
                self.changed.notified().await;
                continue;
            }
            if let Err(error) = self.release_ended(held).await {
                tracing::debug!(%error, "the lock of a directory is not released yet");
            }
            let _ended_by_time = tokio::time::timeout(POLL_INTERVAL, self.changed.notified()).await;
        }
    }

    /// Releases those of the node's locks that no local process holds any more. `candidates` begins as all of them, and
    /// each check removes those that are still held, with the cheap checks first.
    async fn release_ended(&self, mut candidates: BTreeSet<Locker>) -> Result<(), FileError> {
        let check_began = Instant::now();
        for lock in self.assumed_locks() {
            if let Some(locker) = self.key_of(lock.flock) {
                candidates.remove(&locker);
            }
        }
        candidates.retain(|locker| !self.is_where_it_was_seen(*locker));
        if candidates.is_empty() {
            return Ok(());
        }
        // Another process may have inherited a lock, so read all locks of the machine from `/proc/locks`.
        let flocks = self.files.listing_pool.run(Flock::all).await??;
        for locker in flocks.into_iter().filter_map(|flock| self.key_of(flock)) {
            candidates.remove(&locker);
        }
        // A process may have locked the directory again during these checks, and a call may already rely on that.
        let is_unused = |locker: &Locker| {
            self.sightings
                .lock()
                .get(locker)
                .is_none_or(|sighting| sighting.relied_on_at < check_began)
        };
        let has_ended =
            |locker: &Locker, _: &Holder| candidates.contains(locker) && is_unused(locker);
        // The release is not made on behalf of any program's thread.
        let no_thread = 0;
        self.files.locks.unlock_matching(has_ended, no_thread).await
    }

    /// Whether the descriptor on which the lock was last seen still holds it.
    fn is_where_it_was_seen(&self, locker: Locker) -> bool {
        let sighting = self.sightings.lock().get(&locker).copied();
        let Some(Sighting { lock, .. }) = sighting else { return false };
        let Some(number) = lock.descriptor else { return false };
        let flock = Descriptor::read(lock.pid, number).ok().and_then(|descriptor| descriptor.flock);
        flock.is_some_and(|flock| self.key_of(flock) == Some(locker))
    }
}
