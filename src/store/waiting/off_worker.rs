//! Keeps tokio's workers running while the disk hangs. A node may have only one, and heartbeats and the API need it.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A lock that is held for longer is probably held by a thread that waits for the disk.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(10);

/// Runs `work`, which may block. If this thread is a worker, another thread takes over its tasks meanwhile.
pub fn off_worker<T>(work: impl FnOnce() -> T) -> T {
    if has_workers() { tokio::task::block_in_place(work) } else { work() }
}

fn has_workers() -> bool {
    Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// A mutex whose holder may use the disk. A worker that has to wait long for it does so [`off_worker`].
pub struct DiskMutex<T>(Mutex<T>);

impl<T> DiskMutex<T> {
    pub fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0
            .try_lock()
            .unwrap_or_else(|| wait(|time| self.0.try_lock_for(time), || self.0.lock()))
    }
}

/// Like [`DiskMutex`], with shared readers.
#[derive(Default)]
pub struct DiskRwLock<T>(RwLock<T>);

impl<T> DiskRwLock<T> {
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0
            .try_read()
            .unwrap_or_else(|| wait(|time| self.0.try_read_for(time), || self.0.read()))
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.try_write().unwrap_or_else(|| off_worker(|| self.0.write()))
    }
}

fn wait<G>(try_for: impl FnOnce(Duration) -> Option<G>, lock: impl FnOnce() -> G) -> G {
    has_workers().then(|| try_for(LOCK_WAIT_MAX)).flatten().unwrap_or_else(|| off_worker(lock))
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn the_only_worker_runs_other_tasks_while_one_waits_for_the_mutex() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let mutex = Arc::new(DiskMutex::new(()));
        let held = mutex.lock();
        let (ran, has_run) = mpsc::channel();
        let waiter = Arc::clone(&mutex);
        runtime.spawn(async move {
            tokio::spawn(async move { ran.send(()) });
            drop(waiter.lock());
        });
        let has_run = has_run.recv_timeout(Duration::from_secs(30));
        drop(held);
        has_run.unwrap();
    }
}
