//! This node's own list of the file locks that its programs have, and of whether they can still trust them.
//!
//! `flock` and `fcntl` locks are cluster-wide: they are rows of the *tree*, the replicated SQLite database of all
//! ordinary files. The other nodes delete a node's rows unless it keeps renewing its *lease* ([`crate::leases`]). So a
//! lock that a program believes to have is in one of two maps of the [`LockList`]:
//!
//! - It is *held* (`holders`) if the tree had it at the last look. If the last renewal is too long ago, as after a
//!   pause of the node, all held locks have *lapsed*: they cannot be trusted until a renewal finds them in the tree.
//! - It is *lost* (`lost`) if the tree does not have it any more. It stays listed until its program releases it.
//!
//! Both map a [`Locker`] (the key: a file and the kernel's id of the lock owner) to a [`Holder`] (the process).
//! [`checks`] stops the changes of a process whose lock has lapsed or is lost. Programs keep running while the daemon
//! restarts, so [`list`] saves the locks in the data directory.
//!
//! A lock in the directory of an application that this node runs *needs no lease*, because the application's next start
//! frees it. If all locks are of this kind, a renewal needs no commit. They still lapse, unless the node has had a
//! quorum within the lease time. The list's `confirmed_at` says when it last had one.

mod checks;
mod holder;
mod list;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use super::state::Start;
use super::tables::{FileId, Locker};
pub use holder::Holder;
use list::LockList;
use litefs_py_base::clock::since_boot;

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
    /// False if all locks of this node lie in the directories of applications that it runs. The next start of such an
    /// application frees them, so no lease has to.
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
    /// Loads the locks that the previous daemon has saved. `start` says whether this daemon resumes that one's mount.
    pub fn load(directory: &Path, lease: LeaseTiming, start: Start) -> Self {
        let mut list = LockList::load(directory, start);
        // `confirmed_at` is not saved, so locks that need no lease are trusted for one lease time from now.
        list.confirmed_at = (lease.clock)();
        Self { directory: directory.to_owned(), lease, list: Mutex::new(list) }
    }

    /// Whether any lock that matches `which` is held, or is lost and not yet released.
    pub fn any_held_or_lost(&self, which: impl Fn(&Locker, &Holder) -> bool) -> bool {
        let list = self.list.lock();
        list.holders.iter().chain(&list.lost).any(|(locker, holder)| which(locker, holder))
    }

    /// Returns the lockers of the held and the lost locks whose holders match `which`.
    pub fn held_or_lost_lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        let list = self.list.lock();
        let all = list.holders.iter().chain(&list.lost);
        all.filter(|(_, holder)| which(holder)).map(|(locker, _)| *locker).collect()
    }

    /// Returns the holder of a held lock.
    pub fn holder(&self, locker: Locker) -> Option<Holder> {
        self.list.lock().holders.get(&locker).copied()
    }

    /// Returns the held locks that match `which`.
    pub fn held_matching(&self, which: impl Fn(&Locker, &Holder) -> bool) -> Vec<(Locker, Holder)> {
        let list = self.list.lock();
        let chosen = list.holders.iter().filter(|(locker, holder)| which(locker, holder));
        chosen.map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// Returns the lost locks that their programs have not released yet.
    pub fn lost_locks(&self) -> Vec<(Locker, Holder)> {
        self.list.lock().lost.iter().map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// Whether this file has a lock that has lapsed. A lock from before the present mount was made does not count,
    /// because its handle is gone.
    pub fn has_lapsed_lock_on(&self, file: FileId) -> bool {
        self.list.lock().has_lapsed_lock_on(file, self.lease)
    }

    /// Removes the matching locks, whether held or lost. The tree drops them with the next renewal of the lease.
    pub fn release(&self, which: impl Fn(&Locker, &Holder) -> bool) {
        self.list.lock().release(which, &self.directory);
    }
}

/// The steps of a renewal, which [`crate::leases`] calls. `in_tree` are the locks of this node that the tree has.
impl HeldLocks {
    /// Whether the held locks are exactly those `in_tree`, and none needs a lease. The renewal then needs no commit.
    pub fn matches_tree_without_lease(&self, in_tree: &BTreeSet<Locker>) -> bool {
        self.list.lock().matches_tree_without_lease(in_tree)
    }

    /// Keeps locks that need no lease from lapsing, because the node had a quorum at this [`LeaseTiming::clock`] time.
    pub fn extend_trust_without_commit(&self, time: Duration) {
        self.list.lock().confirmed_at = time;
    }

    /// Marks the held locks that are not `in_tree` as lost, and returns them.
    pub fn mark_lost_except(&self, in_tree: &BTreeSet<Locker>) -> Vec<(Locker, Holder)> {
        self.list.lock().mark_lost_except(in_tree, &self.directory)
    }

    /// Returns the locks `in_tree` that are not held any more, so that the renewal can delete their rows.
    pub fn released_among(&self, in_tree: &BTreeSet<Locker>) -> BTreeSet<Locker> {
        let mut released = in_tree.clone();
        for locker in self.list.lock().holders.keys() {
            released.remove(locker);
        }
        released
    }

    /// Notes a committed renewal, and adds the lock that the same transaction has `acquired`, if any.
    pub fn note_renewal(&self, renewal: Renewal, acquired: Option<(Locker, Holder)>) {
        self.list.lock().note_renewal(renewal, acquired, &self.directory);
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
        held.note_renewal(
            Renewal { began: Duration::from_secs(84), needs_lease: true },
            Some((LOCKER, Holder::new(1, std::process::id()))),
        );
        assert!(held.has_lapsed_lock_on(LOCKER.file));
        assert_eq!(guards(&held), Err(libc::EIO));
        held.note_renewal(Renewal { began: Duration::from_secs(85), needs_lease: true }, None);
        assert!(!held.has_lapsed_lock_on(LOCKER.file));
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
        next_daemon()
            .note_renewal(Renewal { began: NOW, needs_lease: true }, Some((LOCKER, holder)));
        assert_eq!(guards(&next_daemon()), Ok(vec![LOCKER]));
        next_daemon().mark_lost_except(&BTreeSet::new());
        assert_eq!(guards(&next_daemon()), Err(libc::EIO));
    }
}
