//! Tracks which programs on this node hold file locks, and stops their changes when a lock can no longer be trusted.
//!
//! `flock` and `fcntl` locks are cluster-wide: they are rows of the *tree*, the replicated SQLite database of all
//! ordinary files. A node has all its locks under one *lease*, which it must keep renewing ([`crate::leases`]). Locks
//! in the directory of an application that this node runs need no lease in the tree. For those, the node only has to
//! *confirm* just as often that it has a quorum. A lock is in one of three states:
//!
//! - It is **valid**: the last renewal or confirmation is recent.
//! - It has **lapsed**: that was too long ago, as after a pause of the node, so the other nodes may have freed the
//!   lock. If the next renewal still finds it in the tree, it is valid again.
//! - It is **lost**: the tree does not have it any more. It stays listed until its program releases it.
//!
//! A program cannot be told that its lock is gone. So [`HeldLocks::check`] makes its changes fail with EIO instead, if
//! it *works under* a lapsed or lost lock. That includes the children of the process that took the lock, as with
//! `flock FILE COMMAND`.
//!
//! The list maps each [`Locker`] (one lock owner on one file, as the kernel identifies it) to its [`Holder`] (the
//! process behind it). Programs keep running while the daemon restarts, so [`list`] saves it in the data directory.

mod holder;
mod list;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::instance::inode_of;
use super::open::{Draft, NotedLocks};
use super::process::Lineage;
use super::state::Start;
use super::tables::{FileId, Locker};
pub use holder::Holder;
use list::LockList;
use litefs_py_base::clock::since_boot;
use litefs_py_commit::LOST_LOCK;
use litefs_py_store::off_worker;

/// The duration of a lease, and the clock that measures it.
///
/// A node trusts its locks for this time after it began its last successful renewal. The other nodes wait longer before
/// they free them, so a paused node does not overwrite the work of the next holder.
#[derive(Clone, Copy)]
pub struct LeaseTiming {
    /// The duration, which must be the same on all nodes.
    pub time: Duration,
    /// Returns the time since the machine was started, so that saved values stay valid across a restart of the daemon.
    pub clock: fn() -> Duration,
}

impl Default for LeaseTiming {
    fn default() -> Self {
        Self { time: Duration::from_secs(15), clock: since_boot }
    }
}

/// The result of a transaction that has renewed the lease, or has found that none is needed.
#[derive(Clone, Copy)]
pub struct Renewal {
    /// When the transaction began, by [`LeaseTiming::clock`].
    pub began: Duration,
    pub needs_lease: bool,
}

/// The locks that programs on this node have, and whether they may still trust them.
pub struct HeldLocks {
    /// Where the list is saved for the next daemon.
    directory: PathBuf,
    lease: LeaseTiming,
    list: Mutex<LockList>,
}

impl HeldLocks {
    pub fn load(directory: &Path, lease: LeaseTiming, start: Start) -> Self {
        let mut list = LockList::load(directory, start);
        list.confirmed = (lease.clock)();
        Self { directory: directory.to_owned(), lease, list: Mutex::new(list) }
    }

    /// Whether any lock that matches `which` is held on this node, or is lost and not yet released.
    pub fn has_lock(&self, which: impl Fn(&Locker, &Holder) -> bool) -> bool {
        let list = self.list.lock();
        list.holders.iter().chain(&list.lost).any(|(locker, holder)| which(locker, holder))
    }

    /// Returns the lockers of the holders that match `which`, whether those still have their locks or not.
    pub fn lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        let list = self.list.lock();
        let all = list.holders.iter().chain(&list.lost);
        all.filter(|(_, holder)| which(holder)).map(|(locker, _)| *locker).collect()
    }

    /// Returns the holder of a locker, or `None` if it has no lock, or has lost it.
    pub fn holder(&self, locker: Locker) -> Option<Holder> {
        self.list.lock().holders.get(&locker).copied()
    }

    /// Returns the matching holders, without those that have lost their locks.
    pub fn holders(&self, which: impl Fn(&Locker, &Holder) -> bool) -> Vec<(Locker, Holder)> {
        let list = self.list.lock();
        let chosen = list.holders.iter().filter(|(locker, holder)| which(locker, holder));
        chosen.map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// Returns the holders that have lost their locks, and have not released them yet.
    pub fn lost(&self) -> Vec<(Locker, Holder)> {
        self.list.lock().lost.iter().map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// Removes the matching locks from the list. The tree drops them with the next renewal of the lease.
    pub fn release(&self, which: impl Fn(&Locker, &Holder) -> bool) {
        self.list.lock().release(which, &self.directory);
    }

    /// Fails with EIO if a thread works under a lock that another node may have by now.
    pub fn check(&self, thread: u32) -> Result<()> {
        self.check_with(thread, |_| false)
    }

    /// Like [`Self::check`], but the locks for which `counts_as_lost` returns true are treated as lost too. It reads
    /// `/proc` only if some lock has lapsed or is lost.
    pub fn check_with(&self, thread: u32, counts_as_lost: impl Fn(&Locker) -> bool) -> Result<()> {
        let doubtful: Vec<(Locker, Holder)> = {
            let list = self.list.lock();
            let is_expired = !list.holders.is_empty() && list.is_expired(self.lease);
            let lapsed =
                list.holders.iter().filter(|(locker, _)| is_expired || counts_as_lost(locker));
            lapsed.chain(&list.lost).map(|(locker, holder)| (*locker, *holder)).collect()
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
        let others = self.holders(|other, _| other.file == locker.file && *other != locker);
        process.has_open(inode_of(locker.file))
            && !others.iter().any(|(_, holder)| holder.covers(process))
    }

    /// Notes in a *draft*, a file's uncommitted writes, the locks under which a thread changes it. The draft is not
    /// committed if one of them is lost. They are the locks on the file itself, and those that the thread works under.
    /// Fails if that thread may have lost a lock.
    pub fn note_locks_in_force(&self, draft: &mut Draft, thread: u32) -> Result<()> {
        let Some(generation) = self.generation_to_note(draft, thread) else { return Ok(()) };
        let writer = Lineage::for_thread(thread);
        let file = draft.instance().file;
        let in_force = self.holders(|locker, holder| locker.file == file || holder.covers(&writer));
        // The check comes second. So a lock that is lost meanwhile is either noted in the draft, or fails the check.
        self.check(thread)?;
        draft.state.edits.lock_owners.extend(in_force.into_iter().map(|(locker, _)| locker));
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
        if !has_locks || (is_noted && !list.is_expired(self.lease)) {
            return None;
        }
        Some(list.generation)
    }

    /// Whether a program has locked this file through the present mount, and that lock has lapsed.
    pub fn has_lapsed(&self, file: FileId) -> bool {
        self.list.lock().has_lapsed(file, self.lease)
    }

    /// Marks the lockers that are not `in_tree` as lost, and returns them with their holders.
    pub fn mark_lost_except(&self, in_tree: &BTreeSet<Locker>) -> Vec<(Locker, Holder)> {
        self.list.lock().mark_lost_except(in_tree, &self.directory)
    }

    /// Takes the lockers that have a holder out of the set.
    pub fn remove_held_from(&self, lockers: &mut BTreeSet<Locker>) {
        for locker in self.list.lock().holders.keys() {
            lockers.remove(locker);
        }
    }

    /// Notes a renewal of the lease, and adds the lock that the same transaction has `granted`, if any.
    pub fn renew(&self, renewal: Renewal, granted: Option<(Locker, Holder)>) {
        self.list.lock().renew(renewal, granted, &self.directory);
    }

    /// Whether the tree's locks of this node, `in_tree`, are exactly those that programs hold, and none needs a lease.
    pub fn needs_no_commit(&self, in_tree: &BTreeSet<Locker>) -> bool {
        self.list.lock().needs_no_commit(in_tree)
    }

    /// Notes that at this time of [`LeaseTiming::clock`], the node had a quorum and its locks needed no lease.
    pub fn confirm(&self, time: Duration) {
        self.list.lock().confirmed = time;
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::open::new_open_file;

    const NOW: Duration = Duration::from_secs(100);
    const LEASE: LeaseTiming = LeaseTiming { time: Duration::from_secs(15), clock: || NOW };
    const LOCKER: Locker = Locker { file: 9, is_flock: true, owner: 1 };

    /// Returns the guards that a write of this process gets, or its error number.
    fn guards(held: &HeldLocks) -> std::result::Result<Vec<Locker>, i32> {
        let directory = tempfile::tempdir().unwrap();
        let open = new_open_file(directory.path());
        let mut draft = open.draft.lock();
        held.note_locks_in_force(&mut draft, std::process::id()).map_err(|error| error.errno())?;
        Ok(draft.state.edits.lock_owners.iter().copied().collect())
    }

    /// A node that was paused must not overwrite the work of the next holder.
    #[test]
    fn a_holder_writes_nothing_while_its_lease_has_run_out() {
        let directory = tempfile::tempdir().unwrap();
        let held = HeldLocks::load(directory.path(), LEASE, Start::NewMount);
        held.renew(
            Renewal { began: Duration::from_secs(84), needs_lease: true },
            Some((LOCKER, Holder::new(1, std::process::id()))),
        );
        assert!(held.has_lapsed(LOCKER.file));
        assert_eq!(guards(&held), Err(libc::EIO));
        held.renew(Renewal { began: Duration::from_secs(85), needs_lease: true }, None);
        assert!(!held.has_lapsed(LOCKER.file));
        assert_eq!(guards(&held), Ok(vec![LOCKER]));
    }

    /// As with `flock 9` in a script, a child takes the lock and ends.
    #[test]
    fn the_next_daemon_knows_the_parent_that_works_under_a_lock() {
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let holder = Holder::new(1, child.id());
        child.wait().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let next_daemon = || HeldLocks::load(directory.path(), LEASE, Start::ResumedMount);
        next_daemon().renew(Renewal { began: NOW, needs_lease: true }, Some((LOCKER, holder)));
        assert_eq!(guards(&next_daemon()), Ok(vec![LOCKER]));
        next_daemon().mark_lost_except(&BTreeSet::new());
        assert_eq!(guards(&next_daemon()), Err(libc::EIO));
    }
}
