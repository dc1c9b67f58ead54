//! Stops the programs that have lost a file lock, because their node could not renew its lease in time.
//!
//! Another node may have given the lock to another program by then. So two things happen:
//!
//! - [`LockCheck`] fails each change that such a program asks for. One call can make several transactions and records,
//!   in any part of this crate. So the check is local to the task that answers the call, and the commit queue and the
//!   recorder take it from there. A change of the daemon's own has none.
//! - [`end_holder`] kills the program, so that its supervisor starts it again. It could change nothing on the mount,
//!   and most programs never take their lock a second time.

use std::io;
use std::sync::Arc;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::error::Result;
use super::held_locks::{HeldLocks, Holder};
use super::instance::inode_of;
use super::process::{Lineage, has_open};
use super::tables::{Locker, Tables};
use super::tree::Tree;
use litefs_py_base::procfs;

tokio::task_local! {
    static OF_TASK: LockCheck;
}

/// The check whether one thread of a program works under a lost lock.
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

    /// Returns the check of the call that this task answers, or `None` in the daemon's own work.
    pub fn for_current_call() -> Option<Self> {
        OF_TASK.try_with(Self::clone).ok()
    }

    /// Fails if the lease of the present caller's locks has run out.
    pub fn check_current_call() -> Result<()> {
        OF_TASK.try_with(|check| check.held.check(check.thread)).unwrap_or(Ok(()))
    }

    /// Fails if the thread works under a lock that this transaction does not find in the tree. A change may wait in the
    /// queue for longer than a lease lasts, so a check before that is not enough.
    pub fn in_transaction(&self, tables: &Tables<'_>) -> Result<()> {
        if !self.held.any_held_or_lost(|_, _| true) {
            return Ok(());
        }
        let in_tree = tables.locks().lockers()?;
        self.held.check_with(self.thread, |locker| !in_tree.contains(locker))
    }
}

/// Kills the processes that work under this lost lock, as far as the daemon can identify them and may signal them.
/// Blocks the calling thread.
///
/// The kernel does not show who shares a lock of a FUSE file. So besides the holder, only those of its descendants are
/// killed that have the locked file open. The changes of the others keep failing, and the node reports a lock that is
/// not released.
pub fn end_holder(tree: &Tree, locker: Locker, holder: Holder) {
    let has_file = |pid: &u32| has_open(*pid, inode_of(locker.file));
    // Ending the first process or this one would end the node.
    let is_ordinary = |pid: &u32| *pid > 1 && *pid != std::process::id();
    let may_kill = |pid: &u32| signal(*pid, test_kill_process).is_ok();
    // Without `CAP_SYS_PTRACE`, the files of other users are hidden. But the holder of a file's lock has asked for it
    // through a handle that is still open, whereas that of a directory's may only be a guess.
    let has_asked = holder.handle.is_some()
        && tree.entry(locker.file).is_ok_and(|entry| entry.is_some_and(|it| it.is_file()));
    let is_proven = |pid: &u32| (*pid == holder.pid && has_asked) || has_file(pid);
    let Some(first) = holder.owner().filter(is_ordinary).filter(is_proven).filter(may_kill) else {
        return;
    };
    // The children are found first, because they get another parent when theirs ends.
    let is_descendant = |pid: &u32| *pid != first && Lineage::for_thread(*pid).contains(first);
    let others: Vec<u32> = procfs::pids().filter(is_descendant).filter(has_file).collect();
    for pid in [first].into_iter().chain(others).filter(is_ordinary) {
        let program = procfs::program_of(pid);
        // systemd takes an end by SIGTERM for a clean one (`Restart=` in systemd.service(5)).
        if signal(pid, |pid| kill_process(pid, Signal::KILL)).is_ok() {
            tracing::warn!(pid, program, "a program is killed, because it has lost its lock");
        }
    }
}

fn signal(pid: u32, send: impl FnOnce(Pid) -> rustix::io::Result<()>) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
    Ok(send(pid)?)
}
