//! Ends the programs that have lost a lock, so that their supervisors start them again.
//!
//! Such a program can change nothing on the mount (Rule 142), and most never take their lock a second time. The kernel does
//! not show who shares a lock of a FUSE file. So besides the holder, only those of its descendants are killed that have the
//! locked file open. The others stay blocked, and the node reports a lock that is not released.

use std::io;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::holdings::Holder;
use super::instance::inode_of;
use super::process::{Lineage, has_open};
use super::tables::Locker;
use super::tree::Tree;
use litefs_py_base::procfs;

/// Kills the processes that work under this lost lock, as far as the daemon knows them and may. Blocks.
pub fn end_holder(tree: &Tree, locker: Locker, holder: Holder) {
    let has_file = |pid: &u32| has_open(*pid, inode_of(locker.file));
    // Ending the first process or this one would end the node.
    let is_ordinary = |pid: &u32| *pid > 1 && *pid != std::process::id();
    let may_kill = |pid: &u32| signal(*pid, test_kill_process).is_ok();
    // Without `CAP_SYS_PTRACE`, the files of other users are hidden. But the holder of a file's lock has asked for it through
    // a handle that is still open, whereas that of a directory's may only be a guess.
    let has_asked = holder.handle.is_some()
        && tree.entry(locker.file).is_ok_and(|entry| entry.is_some_and(|it| it.is_file()));
    let is_proven = |pid: &u32| (*pid == holder.pid && has_asked) || has_file(pid);
    let Some(first) = holder.owner().filter(is_ordinary).filter(is_proven).filter(may_kill) else {
        return;
    };
    // The children are found first, because they get another parent when theirs ends.
    let is_descendant = |pid: &u32| *pid != first && Lineage::of(*pid).contains(first);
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
