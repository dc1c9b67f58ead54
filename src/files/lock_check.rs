//! Rule 142: a change that a program asks for takes effect only while the program has the locks that it works under.
//!
//! One call can make several transactions and records, in any part of this crate. So the check belongs to the task that
//! answers the call, and the commit queue and the recorder take it from there. A change of the daemon's own has none.

use std::sync::Arc;

use super::error::Result;
use super::held_locks::HeldLocks;
use super::tables::Tables;

tokio::task_local! {
    static OF_TASK: LockCheck;
}

/// Finds out whether one thread has lost a lock.
#[derive(Clone)]
pub struct LockCheck {
    pub held: Arc<HeldLocks>,
    pub thread: u32,
}

impl LockCheck {
    /// Applies the check to all changes of `call`.
    pub async fn during<T>(self, call: impl Future<Output = T>) -> T {
        OF_TASK.scope(self, call).await
    }

    /// The check of the present call.
    pub fn of_call() -> Option<Self> {
        OF_TASK.try_with(Self::clone).ok()
    }

    /// Fails if the lease of the present caller's locks has run out.
    pub fn of_call_now() -> Result<()> {
        OF_TASK.try_with(|check| check.held.check(check.thread)).unwrap_or(Ok(()))
    }

    /// A change may wait for longer than a lease lasts. So its own transaction has to find the locks in the tree.
    pub fn in_transaction(&self, tables: &Tables<'_>) -> Result<()> {
        if !self.held.has_lock(|_, _| true) {
            return Ok(());
        }
        let in_tree = tables.locks().lockers()?;
        self.held.check_with(self.thread, |locker| !in_tree.contains(locker))
    }
}
