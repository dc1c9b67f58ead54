//! Shares the [`Holdings`] between threads.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::holdings::{Holder, Holdings, Lease};
use super::instance::inode_of;
use super::open::Draft;
use super::process::Lineage;
use super::start::Start;
use super::tables::{FileId, Locker};
use litefs_py_commit::LOST_LOCK;
use litefs_py_store::off_worker;

/// The locks that programs on this node have, and whether they may still trust them.
pub struct HeldLocks {
    /// Where the holdings are saved for the next daemon.
    directory: PathBuf,
    lease: Lease,
    holdings: Mutex<Holdings>,
}

impl HeldLocks {
    pub fn load(directory: &Path, lease: Lease, start: Start) -> Self {
        let mut holdings = Holdings::load(directory, start);
        holdings.confirmed = (lease.clock)();
        Self { directory: directory.to_owned(), lease, holdings: Mutex::new(holdings) }
    }

    /// Whether some locker of this node holds a lock, or believes so.
    pub fn has_lock(&self, which: impl Fn(&Locker, &Holder) -> bool) -> bool {
        let holdings = self.holdings.lock();
        holdings.holders.iter().chain(&holdings.lost).any(|(locker, holder)| which(locker, holder))
    }

    /// The lockers of some holders, whether those still have their locks or not.
    pub fn lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        let holdings = self.holdings.lock();
        let all = holdings.holders.iter().chain(&holdings.lost);
        all.filter(|(_, holder)| which(holder)).map(|(locker, _)| *locker).collect()
    }

    pub fn holder(&self, locker: Locker) -> Option<Holder> {
        self.holdings.lock().holders.get(&locker).copied()
    }

    pub fn holders(&self, which: impl Fn(&Locker, &Holder) -> bool) -> Vec<(Locker, Holder)> {
        let holdings = self.holdings.lock();
        let chosen = holdings.holders.iter().filter(|(locker, holder)| which(locker, holder));
        chosen.map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// The holders that have lost their locks, and have not released them yet.
    pub fn lost(&self) -> Vec<(Locker, Holder)> {
        self.holdings.lock().lost.iter().map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// The tree follows with the next renewal.
    pub fn release(&self, which: impl Fn(&Locker, &Holder) -> bool) {
        self.holdings.lock().release(which, &self.directory);
    }

    /// Rule 142: fails if a thread works under a lock that another node may have by now.
    pub fn check(&self, thread: u32) -> Result<()> {
        self.check_with(thread, |_| false)
    }

    /// Like [`Self::check`]. `has_ended` knows of further locks that are lost. Unless any is, this reads nothing.
    pub fn check_with(&self, thread: u32, has_ended: impl Fn(&Locker) -> bool) -> Result<()> {
        let doubtful: Vec<(Locker, Holder)> = {
            let holdings = self.holdings.lock();
            let is_expired = !holdings.holders.is_empty() && holdings.is_expired(self.lease);
            let ended =
                holdings.holders.iter().filter(|(locker, _)| is_expired || has_ended(locker));
            ended.chain(&holdings.lost).map(|(locker, holder)| (*locker, *holder)).collect()
        };
        if doubtful.is_empty() {
            return Ok(());
        }
        let works_under_one = || {
            let process = Lineage::of(thread);
            doubtful.iter().any(|(locker, holder)| {
                holder.acts_for(&process) || (!holder.is_alive() && self.is_heir(&process, *locker))
            })
        };
        // A COMMIT asks on the runtime that Raft uses, which must not wait for `/proc`.
        if off_worker(works_under_one) {
            return Err(FileError::refused(libc::EIO, LOST_LOCK));
        }
        Ok(())
    }

    /// Whether a process has inherited a lock from a holder that has ended, as a daemon does that forks after locking.
    /// It has the file open, and has not locked that by itself.
    fn is_heir(&self, process: &Lineage, locker: Locker) -> bool {
        let others = self.holders(|other, _| other.file == locker.file && *other != locker);
        process.has_open(inode_of(locker.file))
            && !others.iter().any(|(_, holder)| holder.acts_for(process))
    }

    /// Rule 45: notes the locks under which a thread changes a draft, so that it is not published without them. These are
    /// the locks on the file itself, and those of the thread's process and its ancestors. Fails if that process may have
    /// lost a lock.
    pub fn note_guards(&self, draft: &mut Draft, thread: u32) -> Result<()> {
        let generation = {
            let holdings = self.holdings.lock();
            let has_locks = !holdings.holders.is_empty() || !holdings.lost.is_empty();
            let is_noted = draft.guarded == Some((thread, holdings.generation));
            if !has_locks || (is_noted && !holdings.is_expired(self.lease)) {
                return Ok(());
            }
            holdings.generation
        };
        let writer = Lineage::of(thread);
        let file = draft.instance().file;
        let guards = self.holders(|locker, holder| locker.file == file || holder.acts_for(&writer));
        // In this order, a lock that is lost meanwhile is either among the guards, or found here.
        self.check(thread)?;
        draft.state.edits.guards.extend(guards.into_iter().map(|(locker, _)| locker));
        draft.guarded = Some((thread, generation));
        Ok(())
    }

    /// Whether a program has locked this file, and other nodes may have ended that.
    pub fn has_lapsed(&self, file: FileId) -> bool {
        self.holdings.lock().has_lapsed(file, self.lease)
    }

    /// Returns the holders whose locks the tree does not have any more.
    pub fn lose_all_but(&self, in_tree: &BTreeSet<Locker>) -> Vec<(Locker, Holder)> {
        self.holdings.lock().lose_all_but(in_tree, &self.directory)
    }

    /// Takes the lockers that have a holder out of the set.
    pub fn subtract_from(&self, lockers: &mut BTreeSet<Locker>) {
        for locker in self.holdings.lock().holders.keys() {
            lockers.remove(locker);
        }
    }

    /// See [`Holdings::renew`].
    pub fn renew(&self, renewal: (Duration, bool), granted: Option<(Locker, Holder)>) {
        self.holdings.lock().renew(renewal, granted, &self.directory);
    }

    /// Whether programs have exactly these locks, and no lease has to be renewed for them.
    pub fn is_without_lease_for(&self, lockers: &BTreeSet<Locker>) -> bool {
        self.holdings.lock().is_without_lease_for(lockers)
    }

    /// At this time of [`Lease::clock`], the node had a quorum and its locks needed no lease.
    pub fn confirm(&self, time: Duration) {
        self.holdings.lock().confirmed = time;
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;
    use crate::open::new_open_file;

    const NOW: Duration = Duration::from_secs(100);
    const LEASE: Lease = Lease { time: Duration::from_secs(15), clock: || NOW };
    const LOCKER: Locker = Locker { file: 9, is_flock: true, owner: 1 };

    /// The guards that a write of this process gets, or its error number.
    fn guards(held: &HeldLocks) -> std::result::Result<Vec<Locker>, i32> {
        let directory = tempfile::tempdir().unwrap();
        let open = new_open_file(directory.path());
        let mut draft = open.draft.lock();
        held.note_guards(&mut draft, std::process::id()).map_err(|error| error.errno())?;
        Ok(draft.state.edits.guards.iter().copied().collect())
    }

    /// Rule 37: a node that was paused must not overwrite the work of the next holder.
    #[test]
    fn a_holder_writes_nothing_while_its_lease_has_run_out() {
        let directory = tempfile::tempdir().unwrap();
        let held = HeldLocks::load(directory.path(), LEASE, Start::NewMount);
        held.renew(
            (Duration::from_secs(84), true),
            Some((LOCKER, Holder::new(1, std::process::id()))),
        );
        assert!(held.has_lapsed(LOCKER.file));
        assert_eq!(guards(&held), Err(libc::EIO));
        held.renew((Duration::from_secs(85), true), None);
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
        next_daemon().renew((NOW, true), Some((LOCKER, holder)));
        assert_eq!(guards(&next_daemon()), Ok(vec![LOCKER]));
        next_daemon().lose_all_but(&BTreeSet::new());
        assert_eq!(guards(&next_daemon()), Err(libc::EIO));
    }
}
