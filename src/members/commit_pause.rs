//! Holds back new transactions on the leader for some milliseconds, so that the backup can read several databases at
//! one entry of the log. Otherwise a restored row could name a missing file.
//!
//! One of those databases is the *tree*, which stores the ordinary files. Recent changes of files have to be *folded*
//! into it before it is read, which is a transaction itself, and has to pass the pause.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedRwLockWriteGuard, RwLock};

/// The gate that each transaction passes before the leader proposes it.
#[derive(Default)]
pub struct CommitPause {
    lock: Arc<RwLock<()>>,
    /// How many calls of [`Self::admitting_own_tree`] are running.
    folds: AtomicUsize,
}

impl CommitPause {
    /// Begins a pause. No transaction enters the log until the result is dropped.
    pub async fn begin(&self) -> OwnedRwLockWriteGuard<()> {
        Arc::clone(&self.lock).write_owned().await
    }

    /// Lets this node's own transactions of the tree through while `fold` runs.
    pub fn admitting_own_tree<T>(&self, fold: impl FnOnce() -> T) -> T {
        self.folds.fetch_add(1, Ordering::SeqCst);
        let done = fold();
        self.folds.fetch_sub(1, Ordering::SeqCst);
        done
    }

    /// Waits for the end of a pause, unless the transaction is this node's own on the tree, and a fold is running. The
    /// lock is fair, so transactions keep their order.
    pub async fn wait_unless_exempt(&self, is_own_tree: bool) {
        let is_admitted = is_own_tree && self.folds.load(Ordering::SeqCst) > 0;
        if !is_admitted && self.lock.try_read().is_err() {
            drop(self.lock.read().await);
        }
    }
}
