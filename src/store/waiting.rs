//! Waits for a disk that may be slow or hang, without stopping the rest of the node.
//!
//! A node may have only one tokio worker thread, and Raft's heartbeats and the API need it. So a worker must not block
//! on the disk, nor on a lock whose holder does. [`off_worker`] hands its tasks to another thread first, and
//! [`DiskMutex`] and [`DiskRwLock`] do that when they have to wait: for more than a moment, or for a write lock at all.
//! [`SyncTimer`] measures syncs for the node's health check.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A lock that is held for longer is probably held by a thread that waits for the disk.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(10);

/// Runs `work`, which may block. If this thread is a worker, another thread takes over its tasks meanwhile.
pub fn off_worker<T>(work: impl FnOnce() -> T) -> T {
    if has_workers() { tokio::task::block_in_place(work) } else { work() }
}

/// Whether this thread belongs to a multi-threaded tokio runtime.
fn has_workers() -> bool {
    Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// A mutex whose holder may use the disk. A worker that has to wait long for it waits inside [`off_worker`].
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

/// Waits for a contended lock: on a worker briefly with `try_for`, and then with `lock` inside [`off_worker`].
fn wait<G>(try_for: impl FnOnce(Duration) -> Option<G>, lock: impl FnOnce() -> G) -> G {
    if has_workers()
        && let Some(guard) = try_for(LOCK_WAIT_MAX)
    {
        return guard;
    }
    off_worker(lock)
}

/// A sync that ended earlier says nothing about the disk's present state.
const AGE_MAX: Duration = Duration::from_secs(3);

/// Times the repeated syncs of one thread, so that another thread can tell a slow disk even from a sync that never
/// returns.
#[derive(Debug, Default)]
pub struct SyncTimer(Mutex<Times>);

#[derive(Debug, Default, Clone, Copy)]
struct Times {
    running_since: Option<Instant>,
    ended: Option<Instant>,
    /// The durations of the last two syncs.
    last: [Duration; 2],
}

impl SyncTimer {
    /// Runs and times one sync.
    pub fn measure<T>(&self, sync: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        self.0.lock().running_since = Some(began);
        let result = sync();
        let mut times = self.0.lock();
        let last = [times.last[1], began.elapsed()];
        *times = Times { running_since: None, ended: Some(Instant::now()), last };
        result
    }

    /// The time since the last sync ended.
    pub fn idle(&self) -> Duration {
        self.0.lock().ended.map_or(Duration::MAX, |ended| ended.elapsed())
    }

    /// How long a sync takes at present: the faster of the last two if they are recent, or the time of the running one
    /// if that is longer. So a single stall counts only until it is over.
    pub fn latency(&self) -> Duration {
        let Times { running_since, ended, last } = *self.0.lock();
        let now = Instant::now();
        let recent = match ended {
            Some(ended) if now - ended < AGE_MAX => last[0].min(last[1]),
            _ => Duration::ZERO,
        };
        let running = running_since.map_or(Duration::ZERO, |since| now - since);
        recent.max(running)
    }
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

    #[test]
    fn a_slow_sync_counts_while_it_runs_or_if_the_next_one_is_slow_too() {
        const SLOW: Duration = Duration::from_millis(20);
        let timer = SyncTimer::default();
        timer.measure(|| {
            std::thread::sleep(SLOW);
            assert!(timer.latency() >= SLOW);
        });
        assert_eq!(timer.latency(), Duration::ZERO);
        timer.measure(|| std::thread::sleep(SLOW));
        assert!(timer.latency() >= SLOW);
    }
}
