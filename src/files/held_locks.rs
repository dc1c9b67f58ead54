//! Tracks which programs on this node hold file locks, and whether they may still trust them.
//!
//! `flock` and `fcntl` locks are cluster-wide: they are rows of the *tree*, the replicated SQLite database of all
//! ordinary files. A node has all its locks under one *lease*, which it must keep renewing ([`crate::leases`]). A lock
//! is in one of three states here:
//!
//! - It is **held**, and the lease is valid.
//! - It has **lapsed**: the lease has expired, as after a pause of the node, so the other nodes may have freed the
//!   lock. If the next renewal still finds it in the tree, it is held again.
//! - It is **lost**: the tree does not have it any more. It stays listed until its program releases it.
//!
//! A program cannot be told that its lock is gone. So [`HeldLocks::check`] makes its changes fail with EIO instead, if
//! it *works under* a lapsed or lost lock. That includes the children of the process that took the lock, as with
//! `flock FILE COMMAND`.
//!
//! A [`Locker`] is one lock owner on one file, as the kernel identifies it, and a [`Holder`] is the process behind it.
//! [`Holdings`] is the list of both, and [`HeldLocks`] shares it between threads. The tree is updated to follow the
//! list. The list is also saved in the data directory, because programs keep running while the daemon restarts. The new
//! daemon either resumes their mount, or makes a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::error::{FileError, Result};
use super::instance::inode_of;
use super::open::{Draft, NotedLocks};
use super::process::{Lineage, parent_and_start_ticks};
use super::state::Start;
use super::tables::{FileId, Locker};
use litefs_py_base::clock::since_boot;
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

    /// Whether any lock that matches `which` is held on this node, or is lost and not yet released.
    pub fn has_lock(&self, which: impl Fn(&Locker, &Holder) -> bool) -> bool {
        let holdings = self.holdings.lock();
        holdings.holders.iter().chain(&holdings.lost).any(|(locker, holder)| which(locker, holder))
    }

    /// Returns the lockers of the holders that match `which`, whether those still have their locks or not.
    pub fn lockers(&self, which: impl Fn(&Holder) -> bool) -> BTreeSet<Locker> {
        let holdings = self.holdings.lock();
        let all = holdings.holders.iter().chain(&holdings.lost);
        all.filter(|(_, holder)| which(holder)).map(|(locker, _)| *locker).collect()
    }

    /// Returns the holder of a locker, or `None` if it has no lock, or has lost it.
    pub fn holder(&self, locker: Locker) -> Option<Holder> {
        self.holdings.lock().holders.get(&locker).copied()
    }

    /// Returns the matching holders, without those that have lost their locks.
    pub fn holders(&self, which: impl Fn(&Locker, &Holder) -> bool) -> Vec<(Locker, Holder)> {
        let holdings = self.holdings.lock();
        let chosen = holdings.holders.iter().filter(|(locker, holder)| which(locker, holder));
        chosen.map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// Returns the holders that have lost their locks, and have not released them yet.
    pub fn lost(&self) -> Vec<(Locker, Holder)> {
        self.holdings.lock().lost.iter().map(|(locker, holder)| (*locker, *holder)).collect()
    }

    /// Removes the matching locks from the list. The tree drops them with the next renewal of the lease.
    pub fn release(&self, which: impl Fn(&Locker, &Holder) -> bool) {
        self.holdings.lock().release(which, &self.directory);
    }

    /// Fails with EIO if a thread works under a lock that another node may have by now.
    pub fn check(&self, thread: u32) -> Result<()> {
        self.check_with(thread, |_| false)
    }

    /// Like [`Self::check`], but the locks for which `counts_as_lost` returns true are treated as lost too. It reads
    /// `/proc` only if some lock has lapsed or is lost.
    pub fn check_with(&self, thread: u32, counts_as_lost: impl Fn(&Locker) -> bool) -> Result<()> {
        let doubtful: Vec<(Locker, Holder)> = {
            let holdings = self.holdings.lock();
            let is_expired = !holdings.holders.is_empty() && holdings.is_expired(self.lease);
            let lapsed =
                holdings.holders.iter().filter(|(locker, _)| is_expired || counts_as_lost(locker));
            lapsed.chain(&holdings.lost).map(|(locker, holder)| (*locker, *holder)).collect()
        };
        if doubtful.is_empty() {
            return Ok(());
        }
        let works_under_one = || {
            // A lineage is the thread's process with its ancestors.
            let process = Lineage::for_thread(thread);
            doubtful.iter().any(|(locker, holder)| {
                holder.acts_for(&process) || (!holder.is_alive() && self.is_heir(&process, *locker))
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
            && !others.iter().any(|(_, holder)| holder.acts_for(process))
    }

    /// Notes in a draft (a file's uncommitted writes) the locks under which a thread changes it, so that it is not
    /// committed without them. These *guards* are the locks on the file itself, and those of the thread's process and
    /// its ancestors. Fails if that process may have lost a lock.
    pub fn note_guards(&self, draft: &mut Draft, thread: u32) -> Result<()> {
        // Finding the guards reads `/proc`. Skip it if there are no locks, or if this thread made the draft's last
        // change, no lock was gained or lost since, and the lease is valid.
        let generation = {
            let holdings = self.holdings.lock();
            let has_locks = !holdings.holders.is_empty() || !holdings.lost.is_empty();
            let is_noted =
                draft.noted_locks == Some(NotedLocks { thread, generation: holdings.generation });
            if !has_locks || (is_noted && !holdings.is_expired(self.lease)) {
                return Ok(());
            }
            holdings.generation
        };
        let writer = Lineage::for_thread(thread);
        let file = draft.instance().file;
        let guards = self.holders(|locker, holder| locker.file == file || holder.acts_for(&writer));
        // The check comes after the guards were read. So a lock that is lost meanwhile is either among the guards, or
        // fails it.
        self.check(thread)?;
        draft.state.edits.guards.extend(guards.into_iter().map(|(locker, _)| locker));
        draft.noted_locks = Some(NotedLocks { thread, generation });
        Ok(())
    }

    /// Whether a program has locked this file, and the lease has run out, so that other nodes may have freed the lock.
    pub fn has_lapsed(&self, file: FileId) -> bool {
        self.holdings.lock().has_lapsed(file, self.lease)
    }

    /// Marks the lockers that are not `in_tree` as lost, and returns them with their holders.
    pub fn mark_lost_except(&self, in_tree: &BTreeSet<Locker>) -> Vec<(Locker, Holder)> {
        self.holdings.lock().mark_lost_except(in_tree, &self.directory)
    }

    /// Takes the lockers that have a holder out of the set.
    pub fn remove_held_from(&self, lockers: &mut BTreeSet<Locker>) {
        for locker in self.holdings.lock().holders.keys() {
            lockers.remove(locker);
        }
    }

    /// See [`Holdings::renew`].
    pub fn renew(&self, renewal: Renewal, granted: Option<(Locker, Holder)>) {
        self.holdings.lock().renew(renewal, granted, &self.directory);
    }

    /// Whether programs hold exactly these `lockers`, and the set is empty or needs no lease. Then there is nothing to
    /// commit.
    pub fn is_without_lease_for(&self, lockers: &BTreeSet<Locker>) -> bool {
        self.holdings.lock().is_without_lease_for(lockers)
    }

    /// Notes that at this time of [`Lease::clock`], the node had a quorum and its locks needed no lease.
    pub fn confirm(&self, time: Duration) {
        self.holdings.lock().confirmed = time;
    }
}

/// The files in which [`Holdings`] and its lost holders are saved.
const HOLDERS_FILE: &str = "locks";
const LOST_FILE: &str = "lost-locks";
/// The file in which the parent processes of both kinds of holders are saved.
const PARENTS_FILE: &str = "lock-parents";

/// The value of [`Holdings::renewed`] while the locks need no lease, because all lie in the directories of applications
/// that this node runs. Such locks are kept valid without commits, by [`HeldLocks::confirm`].
const WITHOUT_LEASE: Duration = Duration::from_secs(1 << 40);

/// The duration of a lease, and the clock that measures it.
///
/// A node trusts its locks for this time after it began its last successful renewal. The other nodes wait longer before
/// they free them, so a paused node does not overwrite the work of the next holder.
#[derive(Clone, Copy)]
pub struct Lease {
    /// The duration, which must be the same on all nodes.
    pub time: Duration,
    /// Returns the time since the machine was started, so that saved values stay valid across a restart of the daemon.
    pub clock: fn() -> Duration,
}

impl Default for Lease {
    fn default() -> Self {
        Self { time: Duration::from_secs(15), clock: since_boot }
    }
}

/// The result of a transaction that has renewed the lease, or has found that none is needed.
#[derive(Clone, Copy)]
pub struct Renewal {
    /// When the transaction began, by [`Lease::clock`].
    pub began: Duration,
    pub needs_lease: bool,
}

/// A pid with the start time of its process, because a later process can get the same pid.
type Process = (u32, Option<u64>);

/// The process that has taken a lock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Holder {
    /// The FUSE file handle through which it asked. `None` means that the lock is from an earlier mount, whose handles
    /// are gone. No unlock can arrive for it, so it stays until the process ends.
    pub handle: Option<u64>,
    /// It is 0 for a process outside the daemon's PID namespace.
    pub(super) pid: u32,
    /// The start time of the process, which tells it from a later one with the same pid.
    start_ticks: Option<u64>,
    /// The pid of its parent when it took the lock. It is saved separately, in [`PARENTS_FILE`].
    #[serde(skip)]
    parent: Option<u32>,
}

impl Holder {
    pub fn new(handle: u64, pid: u32) -> Self {
        let (parent, start_ticks) = parent_and_start_ticks(pid).unzip();
        Self { handle: Some(handle), pid, start_ticks, parent }
    }

    fn process(&self) -> Process {
        (self.pid, self.start_ticks)
    }

    pub(super) fn is_alive(&self) -> bool {
        parent_and_start_ticks(self.pid).is_some_and(|(_, ticks)| Some(ticks) == self.start_ticks)
    }

    /// Returns the pid of the process that has the lock in effect: the holder while it lives, and then its parent (see
    /// [`Self::acts_for`]). `None` means that both are gone.
    pub(super) fn owner(&self) -> Option<u32> {
        if self.is_alive() {
            return Some(self.pid);
        }
        // A process that is younger than the holder cannot be its parent, and has only got the same pid.
        let is_older = |parent: &u32| {
            parent_and_start_ticks(*parent)
                .is_some_and(|(_, ticks)| Some(ticks) <= self.start_ticks)
        };
        self.parent.filter(is_older)
    }

    /// Whether the lock is from an earlier mount and its process has ended, so that nobody uses it or will release it.
    pub(super) fn has_ended(&self) -> bool {
        self.handle.is_none() && !self.is_alive()
    }

    /// Whether this is a lock that the process of `other` took on an earlier mount, which has ended.
    pub(super) fn is_left_by(&self, other: &Self) -> bool {
        self.handle.is_none() && self.process() == other.process()
    }

    /// Whether a process works under this lock. It does if it is the holder, or descends from it.
    ///
    /// If the holder has ended, its parent takes its place. That is how shell scripts lock: the command `flock 9` locks
    /// a descriptor that it has inherited from the shell, and exits at once.
    pub(super) fn acts_for(&self, process: &Lineage) -> bool {
        // All processes outside the daemon's PID namespace look the same, and so count as one.
        if self.pid == 0 {
            return process.is_unknown();
        }
        process.contains(self.pid)
            || (self.parent.is_some_and(|parent| process.contains(parent)) && !self.is_alive())
    }
}

/// The list of the locks of this node's programs, with the state of their lease. Each change is saved at once.
#[derive(Default, Serialize, Deserialize)]
pub struct Holdings {
    /// The locks that are held or have lapsed.
    pub holders: BTreeMap<Locker, Holder>,
    /// The time of the last renewal, by [`Lease::clock`], or [`WITHOUT_LEASE`].
    renewed: Duration,
    /// When this node last found, with a quorum, that its locks need no lease. It changes too often to be saved.
    #[serde(skip)]
    pub confirmed: Duration,
    /// The holders whose locks have ended with the lease. They stay here until their programs release the locks.
    #[serde(skip)]
    pub lost: BTreeMap<Locker, Holder>,
    /// A counter that rises with each new or lost holder, so that a draft knows when to note its guards again.
    #[serde(skip)]
    pub generation: u64,
}

fn load_or_default<T: DeserializeOwned + Default>(path: &Path) -> T {
    fs::read(path).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()
}

/// Overwrites the file in place, so that a full disk rarely matters. The rest of a longer old list is never read.
fn save_in_place(path: &Path, value: &impl Serialize) {
    let write = || {
        let bytes = postcard::to_vec(value).map_err(io::Error::other)?;
        let file = fs::File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all_at(&bytes, 0)
    };
    if let Err(error) = write() {
        tracing::error!(%error, "the next daemon will not know which locks programs have");
    }
}

impl Holdings {
    /// Loads what the previous daemon has saved. On a new mount, the old handles are void, and lost locks are
    /// forgotten.
    pub fn load(directory: &Path, start: Start) -> Self {
        let mut holdings: Self = load_or_default(&directory.join(HOLDERS_FILE));
        if start == Start::ResumedMount {
            holdings.lost = load_or_default(&directory.join(LOST_FILE));
        } else {
            holdings.holders.values_mut().for_each(|holder| holder.handle = None);
            // `lost` is empty here, so this clears its file.
            holdings.save_lost(directory);
            holdings.save(directory);
        }
        let parents: BTreeMap<Process, Option<u32>> =
            load_or_default(&directory.join(PARENTS_FILE));
        for holder in holdings.holders.values_mut().chain(holdings.lost.values_mut()) {
            holder.parent = parents.get(&holder.process()).copied().flatten();
        }
        holdings
    }

    fn save(&self, directory: &Path) {
        save_in_place(&directory.join(HOLDERS_FILE), self);
    }

    fn save_lost(&self, directory: &Path) {
        save_in_place(&directory.join(LOST_FILE), &self.lost);
    }

    fn save_parents(&self, directory: &Path) {
        let all = self.holders.values().chain(self.lost.values());
        let parents: BTreeMap<_, _> = all.map(|holder| (holder.process(), holder.parent)).collect();
        save_in_place(&directory.join(PARENTS_FILE), &parents);
    }

    /// Notes a renewal of the lease, and the lock that the same transaction has `granted`, if any.
    pub fn renew(
        &mut self,
        Renewal { began, needs_lease }: Renewal,
        granted: Option<(Locker, Holder)>,
        directory: &Path,
    ) {
        if let Some((locker, holder)) = granted {
            // A locker that had lost its lock has taken it again.
            if self.lost.remove(&locker).is_some() {
                self.save_lost(directory);
            }
            self.holders.insert(locker, holder);
            self.save_parents(directory);
            self.generation += 1;
        }
        self.renewed = if needs_lease { began } else { WITHOUT_LEASE };
        self.confirmed = began;
        self.save(directory);
    }

    /// Removes the matching locks, whether they are held or lost.
    pub fn release(&mut self, which: impl Fn(&Locker, &Holder) -> bool, directory: &Path) {
        if self.lost.extract_if(.., |locker, holder| which(locker, holder)).count() > 0 {
            self.save_lost(directory);
        }
        if self.holders.extract_if(.., |locker, holder| which(locker, holder)).count() > 0 {
            self.save(directory);
        }
    }

    /// Marks the lockers that are not `in_tree` as lost, and returns them with their holders.
    pub fn mark_lost_except(
        &mut self,
        in_tree: &BTreeSet<Locker>,
        directory: &Path,
    ) -> Vec<(Locker, Holder)> {
        let lost: Vec<_> =
            self.holders.extract_if(.., |locker, _| !in_tree.contains(locker)).collect();
        if !lost.is_empty() {
            self.lost.extend(lost.iter().copied());
            self.generation += 1;
            // In this order, the next daemon finds each holder in at least one of the files.
            self.save_lost(directory);
            self.save(directory);
        }
        lost
    }

    /// Whether programs have exactly these locks, and no lease has to be renewed for them.
    pub fn is_without_lease_for(&self, lockers: &BTreeSet<Locker>) -> bool {
        self.holders.keys().eq(lockers) && (lockers.is_empty() || self.renewed == WITHOUT_LEASE)
    }

    /// Whether the lease has run out, so that other nodes may have freed this node's locks. For locks that need no
    /// lease, the same time counts from when this node last confirmed that with a quorum.
    pub fn is_expired(&self, lease: Lease) -> bool {
        let trusted = if self.renewed == WITHOUT_LEASE { self.confirmed } else { self.renewed };
        (lease.clock)() > trusted + lease.time
    }

    /// Whether a program has locked this file on the present mount, and the lease has run out.
    pub fn has_lapsed(&self, file: FileId, lease: Lease) -> bool {
        self.is_expired(lease)
            && self
                .holders
                .iter()
                .any(|(locker, holder)| locker.file == file && holder.handle.is_some())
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

    /// Returns the guards that a write of this process gets, or its error number.
    fn guards(held: &HeldLocks) -> std::result::Result<Vec<Locker>, i32> {
        let directory = tempfile::tempdir().unwrap();
        let open = new_open_file(directory.path());
        let mut draft = open.draft.lock();
        held.note_guards(&mut draft, std::process::id()).map_err(|error| error.errno())?;
        Ok(draft.state.edits.guards.iter().copied().collect())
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
