//! The list of the file locks of this node's programs, and how it is saved across a restart of the daemon.
//!
//! Each [`Locker`] (one lock owner on one file) has a [`Holder`] (the process behind it). The cluster has the same
//! locks in the *tree*, a replicated database. They have *lapsed* if this node has not renewed its *lease* there in
//! time, and a lock is *lost* once the cluster has freed it.
//!
//! Each change of the list is written to the data directory at once. The next daemon either resumes the programs'
//! mount, or makes a new one ([`Start`]).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::holder::{Holder, Process};
use super::{LeaseTiming, Renewal};
use crate::state::Start;
use crate::tables::{FileId, Locker};

/// The file with the serialized [`LockList`]. Its encoding is fixed, so what that lacks is saved in two further files.
const HOLDERS_FILE: &str = "locks";
/// The file with [`LockList::lost`].
const LOST_FILE: &str = "lost-locks";
/// The file with the parent process of each holder, which takes the holder's place when that ends.
const PARENTS_FILE: &str = "lock-parents";

/// The value of [`LockList::renewed`] while the locks need no lease, because all lie in the directories of applications
/// that this node runs. The saved encoding has no other place for that.
const WITHOUT_LEASE: Duration = Duration::from_secs(1 << 40);

/// The list of the locks of this node's programs, with the state of their lease. Each change is saved at once.
#[derive(Default, Serialize, Deserialize)]
pub struct LockList {
    /// The locks that are not lost.
    pub holders: BTreeMap<Locker, Holder>,
    /// The time of the last renewal, by [`LeaseTiming::clock`], or [`WITHOUT_LEASE`].
    renewed: Duration,
    /// When this node last found, with a quorum, that its locks need no lease. For such locks, it takes the place of
    /// `renewed`. It changes too often to be saved.
    #[serde(skip)]
    pub confirmed_at: Duration,
    /// The holders whose locks are lost, until their programs release them. They are saved in [`LOST_FILE`].
    #[serde(skip)]
    pub lost: BTreeMap<Locker, Holder>,
    /// A counter that rises with each new or lost holder, so that results which depend on the list can be cached.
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

impl LockList {
    /// Loads what the previous daemon has saved. On a new mount, the old handles are void, and lost locks are
    /// forgotten.
    pub fn load(directory: &Path, start: Start) -> Self {
        let mut list: Self = load_or_default(&directory.join(HOLDERS_FILE));
        if start == Start::ResumedMount {
            list.lost = load_or_default(&directory.join(LOST_FILE));
        } else {
            list.holders.values_mut().for_each(|holder| holder.handle = None);
            // `lost` is empty here, so this clears its file.
            list.save_lost(directory);
            list.save(directory);
        }
        let parents: BTreeMap<Process, Option<u32>> =
            load_or_default(&directory.join(PARENTS_FILE));
        for holder in list.holders.values_mut().chain(list.lost.values_mut()) {
            holder.parent = parents.get(&holder.process()).copied().flatten();
        }
        list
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

    /// Notes a renewal of the lease, and the lock that the same transaction has `acquired`, if any.
    pub fn note_renewal(
        &mut self,
        Renewal { began, needs_lease }: Renewal,
        acquired: Option<(Locker, Holder)>,
        directory: &Path,
    ) {
        if let Some((locker, holder)) = acquired {
            // A locker that had lost its lock has taken it again.
            if self.lost.remove(&locker).is_some() {
                self.save_lost(directory);
            }
            self.holders.insert(locker, holder);
            self.save_parents(directory);
            self.generation += 1;
        }
        self.renewed = if needs_lease { began } else { WITHOUT_LEASE };
        self.confirmed_at = began;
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

    fn needs_lease(&self) -> bool {
        self.renewed != WITHOUT_LEASE
    }

    /// Whether programs have exactly the locks `in_tree`, and no lease has to be renewed for them.
    pub fn matches_tree_without_lease(&self, in_tree: &BTreeSet<Locker>) -> bool {
        self.holders.keys().eq(in_tree) && (in_tree.is_empty() || !self.needs_lease())
    }

    /// Whether the last renewal or confirmation is too long ago, so that other nodes may have freed this node's locks.
    pub fn has_lapsed(&self, lease: LeaseTiming) -> bool {
        let last_valid = if self.needs_lease() { self.renewed } else { self.confirmed_at };
        (lease.clock)() > last_valid + lease.time
    }

    /// Whether a program has locked this file on the present mount, and that lock has lapsed.
    pub fn has_lapsed_lock_on(&self, file: FileId, lease: LeaseTiming) -> bool {
        self.has_lapsed(lease)
            && self
                .holders
                .iter()
                .any(|(locker, holder)| locker.file == file && holder.handle.is_some())
    }
}
