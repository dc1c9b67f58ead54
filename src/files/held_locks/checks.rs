//! Stops the changes of a process that relies on a file lock which another node may have by now.
//!
//! A lock has *lapsed* if this node has not renewed it in time, and is *lost* once the cluster has freed it. A program
//! cannot be told of either, so its changes fail with EIO instead. That applies to each process that *works under* the
//! lock: the [`Holder`] that took it, and the holder's descendants, as with `flock FILE COMMAND` ([`Holder::covers`]).

use super::{HeldLocks, Holder};
use crate::error::{FileError, Result};
use crate::instance::inode_of;
use crate::open::{Draft, NotedLocks};
use crate::process::Lineage;
use crate::tables::Locker;
use litefs_py_commit::LOST_LOCK;
use litefs_py_store::off_worker;

impl HeldLocks {
    /// Fails with EIO if a thread works under a lapsed or lost lock, or has [inherited](Self::is_heir) one.
    pub fn check(&self, thread: u32) -> Result<()> {
        self.check_with(thread, |_| false)
    }

    /// Like [`Self::check`], but the locks for which `counts_as_lost` returns true are treated as lost too. It reads
    /// `/proc` only if some lock has lapsed or is lost.
    pub fn check_with(&self, thread: u32, counts_as_lost: impl Fn(&Locker) -> bool) -> Result<()> {
        let doubtful: Vec<(Locker, Holder)> = {
            let list = self.list.lock();
            let have_all_lapsed = !list.holders.is_empty() && list.has_lapsed(self.lease);
            let held =
                list.holders.iter().filter(|(locker, _)| have_all_lapsed || counts_as_lost(locker));
            held.chain(&list.lost).map(|(locker, holder)| (*locker, *holder)).collect()
        };
        if doubtful.is_empty() {
            return Ok(());
        }
        let works_under_one = || {
            // A lineage is the thread's process with its ancestors.
            let process = Lineage::for_thread(thread);
            doubtful.iter().any(|(locker, holder)| {
                holder.covers(&process) || (!holder.is_alive() && self.is_heir(&process, *locker))
            })
        };
        // A SQLite COMMIT calls this on the Tokio runtime that Raft uses. `off_worker` keeps a slow `/proc` from
        // stalling it.
        if off_worker(works_under_one) {
            return Err(FileError::refused(libc::EIO, LOST_LOCK));
        }
        Ok(())
    }

    /// Whether a process has inherited a lock from a holder that has ended, as a daemon does that forks after locking.
    /// That is assumed if the process has the file open, and works under no other lock on it.
    fn is_heir(&self, process: &Lineage, locker: Locker) -> bool {
        let others = self.held_matching(|other, _| other.file == locker.file && *other != locker);
        process.has_open(inode_of(locker.file))
            && !others.iter().any(|(_, holder)| holder.covers(process))
    }

    /// Notes the locks under which a thread changes a *draft*, a file's uncommitted writes: the locks on the file itself,
    /// and those that the thread works under. The draft is not committed if one of them is lost. Fails if the thread
    /// may have lost a lock already.
    pub fn note_locks_in_force(&self, draft: &mut Draft, thread: u32) -> Result<()> {
        let Some(generation) = self.generation_to_note(draft, thread) else { return Ok(()) };
        let writer = Lineage::for_thread(thread);
        let file = draft.instance().file;
        let in_force =
            self.held_matching(|locker, holder| locker.file == file || holder.covers(&writer));
        // The check comes second. So a lock that is lost meanwhile is either noted in the draft, or fails the check.
        self.check(thread)?;
        draft.state.edits.lock_owners.extend(in_force.into_iter().map(|(locker, _)| locker));
        // This only saves the work above at the thread's next write.
        draft.noted_locks = Some(NotedLocks { thread, generation });
        Ok(())
    }

    /// Returns the list's generation, which rises with each new or lost lock, or `None` if the draft needs no new note.
    /// That saves reading `/proc` if there are no locks, or if this thread has noted the present, valid ones already.
    fn generation_to_note(&self, draft: &Draft, thread: u32) -> Option<u64> {
        let list = self.list.lock();
        let has_locks = !list.holders.is_empty() || !list.lost.is_empty();
        let is_noted =
            draft.noted_locks == Some(NotedLocks { thread, generation: list.generation });
        if !has_locks || (is_noted && !list.has_lapsed(self.lease)) {
            return None;
        }
        Some(list.generation)
    }
}
