//! Which locks programs on this node have. The tree follows this list, and the next daemon reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::process::{Lineage, parent_and_start_ticks};
use super::start::Start;
use super::tables::{FileId, Locker};
use litefs_py_base::clock::since_boot;

/// The files of the holders, and of those that have lost their locks.
const HOLDERS_FILE: &str = "locks";
const LOST_FILE: &str = "lost-locks";
/// The parents of both kinds of holders.
const PARENTS_FILE: &str = "lock-parents";

/// Rule 84: it stands for the time of the last renewal if the locks need no lease. No clock reaches it, so such locks do
/// not lapse for lack of a renewal.
const WITHOUT_LEASE: Duration = Duration::from_secs(1 << 40);

/// Rule 37: a node's locks hold for this time after it began its last renewal that succeeded. The others wait longer, so
/// a paused node does not overwrite the work of the next holder.
#[derive(Clone, Copy)]
pub struct Lease {
    /// It must be the same on all nodes.
    pub time: Duration,
    /// The time since the machine was started, which the next daemon reads, too.
    pub clock: fn() -> Duration,
}

impl Default for Lease {
    fn default() -> Self {
        Self { time: Duration::from_secs(15), clock: since_boot }
    }
}

/// A pid with the start time of its process, because a later process can get the same pid.
type Process = (u32, Option<u64>);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Holder {
    /// `None`: the mount has ended. The lock then stays until the process does.
    pub handle: Option<u64>,
    pub(super) pid: u32,
    start_ticks: Option<u64>,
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

    /// The process that stands for the lock: the holder, or else its parent, as after `flock 9` in a script.
    pub(super) fn owner(&self) -> Option<u32> {
        if self.is_alive() {
            return Some(self.pid);
        }
        // A later process may have got the parent's id.
        let is_older = |parent: &u32| {
            parent_and_start_ticks(*parent)
                .is_some_and(|(_, ticks)| Some(ticks) <= self.start_ticks)
        };
        self.parent.filter(is_older)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.handle.is_none() && !self.is_alive()
    }

    /// Whether the process of `other` had this lock on a mount that has ended.
    pub(super) fn is_left_by(&self, other: &Self) -> bool {
        self.handle.is_none() && self.process() == other.process()
    }

    /// Whether a process works under this lock: it is the holder, or descends from it. `flock 9` in a script ends at
    /// once, and leaves the lock to its parent. Processes that the daemon cannot see count as one.
    pub(super) fn acts_for(&self, process: &Lineage) -> bool {
        if self.pid == 0 {
            return process.is_unknown();
        }
        process.contains(self.pid)
            || (self.parent.is_some_and(|parent| process.contains(parent)) && !self.is_alive())
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct Holdings {
    pub holders: BTreeMap<Locker, Holder>,
    /// The time of the last renewal, by [`Lease::clock`], or [`WITHOUT_LEASE`].
    renewed: Duration,
    /// When this node last found, with a quorum, that its locks need no lease. It changes too often to be saved.
    #[serde(skip)]
    pub confirmed: Duration,
    /// The holders whose locks have ended with the lease. They stay here until their programs release the locks.
    #[serde(skip)]
    pub lost: BTreeMap<Locker, Holder>,
    /// It rises with each new or lost holder.
    #[serde(skip)]
    pub generation: u64,
}

fn read<T: DeserializeOwned + Default>(path: &Path) -> T {
    fs::read(path).ok().and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()
}

/// Overwrites the file in place, so that a full disk rarely matters. The rest of a longer old list is never read.
fn write(path: &Path, value: &impl Serialize) {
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
    pub fn load(directory: &Path, start: Start) -> Self {
        let mut holdings: Self = read(&directory.join(HOLDERS_FILE));
        if start == Start::ResumedMount {
            holdings.lost = read(&directory.join(LOST_FILE));
        } else {
            holdings.holders.values_mut().for_each(|holder| holder.handle = None);
            holdings.save_lost(directory);
            holdings.save(directory);
        }
        let parents: BTreeMap<Process, Option<u32>> = read(&directory.join(PARENTS_FILE));
        for holder in holdings.holders.values_mut().chain(holdings.lost.values_mut()) {
            holder.parent = parents.get(&holder.process()).copied().flatten();
        }
        holdings
    }

    fn save(&self, directory: &Path) {
        write(&directory.join(HOLDERS_FILE), self);
    }

    fn save_lost(&self, directory: &Path) {
        write(&directory.join(LOST_FILE), &self.lost);
    }

    fn save_parents(&self, directory: &Path) {
        let all = self.holders.values().chain(self.lost.values());
        let parents: BTreeMap<_, _> = all.map(|holder| (holder.process(), holder.parent)).collect();
        write(&directory.join(PARENTS_FILE), &parents);
    }

    /// A transaction that began at `began` has renewed the lease, or has found that none is needed.
    pub fn renew(
        &mut self,
        (began, needs_lease): (Duration, bool),
        granted: Option<(Locker, Holder)>,
        directory: &Path,
    ) {
        if let Some((locker, holder)) = granted {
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

    pub fn release(&mut self, which: impl Fn(&Locker, &Holder) -> bool, directory: &Path) {
        if self.lost.extract_if(.., |locker, holder| which(locker, holder)).count() > 0 {
            self.save_lost(directory);
        }
        if self.holders.extract_if(.., |locker, holder| which(locker, holder)).count() > 0 {
            self.save(directory);
        }
    }

    /// Returns the holders whose locks the tree does not have any more.
    pub fn lose_all_but(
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

    /// Whether other nodes may have ended this node's locks.
    pub fn is_expired(&self, lease: Lease) -> bool {
        let trusted = if self.renewed == WITHOUT_LEASE { self.confirmed } else { self.renewed };
        (lease.clock)() > trusted + lease.time
    }

    /// Whether a program has locked this file, and other nodes may have ended that.
    pub fn has_lapsed(&self, file: FileId, lease: Lease) -> bool {
        self.is_expired(lease)
            && self
                .holders
                .iter()
                .any(|(locker, holder)| locker.file == file && holder.handle.is_some())
    }
}
