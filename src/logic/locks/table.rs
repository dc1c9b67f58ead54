//! A table of the POSIX byte-range locks on one file, with the semantics of fcntl(2).
//!
//! The kernel passes the lock calls on a FUSE mount to the daemon, which has to keep the locks itself. [`LockTable`]
//! grants or refuses each request at once, and never waits. The caller chooses the type `O` that identifies an owner.
//! Ranges are inclusive, and may reach up to `u64::MAX`.

use std::hash::{Hash, Hasher};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use litefs_py_base::ports::{ByteRange, LockKind};

/// A lock that somebody holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lock<O> {
    pub owner: O,
    /// The process that took it, for `F_GETLK`.
    pub pid: u32,
    pub range: ByteRange,
    /// Whether the lock is shared or exclusive. It is never `Unlock`.
    pub kind: LockKind,
}

/// The error for a request that conflicts with another owner's lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "bytes {} to {} are locked by process {} ({:?}); retry when it has released them",
    with.range.start, with.range.end, with.pid, with.kind
)]
pub struct Conflict<O> {
    pub with: Lock<O>,
}

/// The locks of one file.
///
/// A range whose start lies beyond its end is empty, and locking it does nothing.
#[derive(Debug, Clone)]
pub struct LockTable<O> {
    /// The locks, grouped by their exact range. SQLite uses about ten ranges, however many connections it has, so a
    /// search looks at a few groups and not at every lock. The groups are sorted by range, and each is sorted by owner.
    ///
    /// No group is empty. The locks in a group are all of one kind, because an exclusive lock has its bytes to itself.
    /// So `group[0]` gives the range and the kind of the whole group.
    ///
    /// The locks of one owner never overlap, and differ in kind if they are adjacent.
    groups: Vec<Vec<Lock<O>>>,
    /// The owners whose locks have changed, sorted, for [`Self::take_changed_owners`]. Comparing, hashing and storing a
    /// table ignore this.
    changed: Vec<O>,
}

impl<O> Default for LockTable<O> {
    fn default() -> Self {
        Self { groups: Vec::new(), changed: Vec::new() }
    }
}

impl<O: PartialEq> PartialEq for LockTable<O> {
    fn eq(&self, other: &Self) -> bool {
        self.groups == other.groups
    }
}

impl<O: Eq> Eq for LockTable<O> {}

impl<O: Hash> Hash for LockTable<O> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.groups.hash(state);
    }
}

/// A table is stored as the list of its locks.
impl<O: Serialize> Serialize for LockTable<O> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.groups.iter().flatten().collect::<Vec<_>>().serialize(serializer)
    }
}

impl<'a, O: Deserialize<'a> + Copy + Ord> Deserialize<'a> for LockTable<O> {
    fn deserialize<D: Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from_iter)
    }
}

/// Rebuilds a table from locks that were taken out of one. They are neither checked for conflicts nor merged.
impl<O: Copy + Ord> FromIterator<Lock<O>> for LockTable<O> {
    fn from_iter<I: IntoIterator<Item = Lock<O>>>(locks: I) -> Self {
        let mut table = Self::default();
        locks.into_iter().for_each(|lock| table.add_to_group(lock));
        table
    }
}

impl<O: Copy + Eq + Ord> LockTable<O> {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Implements `F_SETLK`: takes, changes or releases the owner's lock on exactly these bytes. The owner's other
    /// locks stay, and are split or merged as needed. A refused request changes nothing, and a release is never
    /// refused.
    ///
    /// # Errors
    /// Another owner holds a conflicting lock.
    pub fn try_lock(
        &mut self,
        owner: O,
        pid: u32,
        range: ByteRange,
        kind: LockKind,
    ) -> Result<(), Conflict<O>> {
        if let Some(with) = self.find_conflict(owner, range, kind) {
            return Err(Conflict { with });
        }
        // The new lock replaces whatever the owner holds on these bytes.
        self.unlock(owner, range);
        if kind != LockKind::Unlock && range.start <= range.end {
            self.add_merging(Lock { owner, pid, range, kind });
            self.note_change(owner);
        }
        Ok(())
    }

    /// Implements `F_GETLK`: returns the first lock in the file that conflicts with this one. Its range is the whole
    /// run that its owner holds with that kind.
    #[must_use]
    pub fn find_conflict(&self, owner: O, range: ByteRange, kind: LockKind) -> Option<Lock<O>> {
        let conflicting = self.groups_in(range).filter(|group| conflict(group[0].kind, kind));
        conflicting.flatten().find(|held| held.owner != owner).copied()
    }

    /// Releases the owner's locks on these bytes, and returns the parts that were released.
    pub fn unlock(&mut self, owner: O, range: ByteRange) -> Vec<Lock<O>> {
        // Take out each overlapping lock as a whole, put its parts outside `range` back, and report the part inside.
        let mut released = self.remove_matching(owner, |held| overlap(held.range, range));
        for held in &mut released {
            for rest in without(held.range, range) {
                self.add_to_group(Lock { range: rest, ..*held });
            }
            held.range = intersection(held.range, range).unwrap_or(held.range);
            self.note_change(owner);
        }
        released
    }

    /// Releases and returns all locks of the owner, for example when a process has closed the file or died.
    pub fn unlock_all(&mut self, owner: O) -> Vec<Lock<O>> {
        self.unlock(owner, ByteRange { start: 0, end: u64::MAX })
    }

    /// Whether anyone holds an exclusive lock on any of these bytes.
    #[must_use]
    pub fn is_locked_exclusively(&self, range: ByteRange) -> bool {
        self.groups_in(range).any(|group| group[0].kind == LockKind::Exclusive)
    }

    /// Returns the first exclusive lock on any of these bytes, or else the first shared one.
    #[must_use]
    pub fn holder_of(&self, range: ByteRange) -> Option<Lock<O>> {
        let exclusive = self.groups_in(range).find(|group| group[0].kind == LockKind::Exclusive);
        exclusive.or_else(|| self.groups_in(range).next()).map(|group| group[0])
    }

    /// Returns all locks, sorted by range and owner.
    pub fn locks(&self) -> impl Iterator<Item = &Lock<O>> {
        self.groups.iter().flatten()
    }

    /// Returns the locks that overlap this range, sorted by range and owner.
    pub fn locks_in(&self, range: ByteRange) -> impl Iterator<Item = &Lock<O>> {
        self.groups_in(range).flatten()
    }

    /// Returns the locks of one owner, sorted by range.
    pub fn locks_of(&self, owner: O) -> impl Iterator<Item = &Lock<O>> {
        self.groups.iter().filter_map(move |group| Some(&group[find_owner(group, owner).ok()?]))
    }

    /// Returns the owners whose locks have changed since the last call.
    pub fn take_changed_owners(&mut self) -> impl Iterator<Item = O> {
        self.changed.drain(..)
    }

    /// Adds the owner to `changed`, unless it is there already.
    fn note_change(&mut self, owner: O) {
        if let Err(at) = self.changed.binary_search(&owner) {
            self.changed.insert(at, owner);
        }
    }

    /// Returns the groups whose range overlaps this one.
    fn groups_in(&self, range: ByteRange) -> impl Iterator<Item = &Vec<Lock<O>>> {
        self.groups.iter().filter(move |group| overlap(group[0].range, range))
    }

    /// Removes the owner's locks from the groups whose range and kind `matches` accepts.
    fn remove_matching(&mut self, owner: O, matches: impl Fn(&Lock<O>) -> bool) -> Vec<Lock<O>> {
        let mut taken = Vec::new();
        self.groups.retain_mut(|group| {
            if matches(&group[0])
                && let Ok(at) = find_owner(group, owner)
            {
                taken.push(group.remove(at));
            }
            !group.is_empty()
        });
        taken
    }

    /// Adds a lock on bytes of which its owner holds none. Adjacent locks of the same owner and kind are merged into
    /// it, and get its process id.
    fn add_merging(&mut self, mut lock: Lock<O>) {
        // There is at most one neighbour on each side, and it touches no further lock of that kind.
        let merges = |held: &Lock<O>| held.kind == lock.kind && touch(held.range, lock.range);
        for neighbour in self.remove_matching(lock.owner, merges) {
            lock.range = hull(neighbour.range, lock.range);
        }
        self.add_to_group(lock);
    }

    /// Puts a lock into the group of its range.
    fn add_to_group(&mut self, lock: Lock<O>) {
        let key = |lock: &Lock<O>| (lock.range.start, lock.range.end);
        match self.groups.binary_search_by_key(&key(&lock), |group| key(&group[0])) {
            Ok(group_index) => {
                let group = &mut self.groups[group_index];
                let (Ok(slot) | Err(slot)) = find_owner(group, lock.owner);
                group.insert(slot, lock);
            }
            Err(group_index) => self.groups.insert(group_index, vec![lock]),
        }
    }
}

/// Finds the owner's lock in a group. The error is the place where it would be inserted.
fn find_owner<O: Copy + Ord>(group: &[Lock<O>], owner: O) -> Result<usize, usize> {
    group.binary_search_by_key(&owner, |held| held.owner)
}

/// Whether locks of these kinds, of two owners, exclude each other.
fn conflict(a: LockKind, b: LockKind) -> bool {
    a != LockKind::Unlock
        && b != LockKind::Unlock
        && (a == LockKind::Exclusive || b == LockKind::Exclusive)
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

/// Whether the ranges have a byte in common. An empty range overlaps nothing.
fn overlap(a: ByteRange, b: ByteRange) -> bool {
    a.start.max(b.start) <= a.end.min(b.end)
}

/// Whether the ranges overlap or are adjacent.
fn touch(a: ByteRange, b: ByteRange) -> bool {
    a.start <= b.end.saturating_add(1) && b.start <= a.end.saturating_add(1)
}

/// Returns the smallest range that holds both.
fn hull(a: ByteRange, b: ByteRange) -> ByteRange {
    ByteRange { start: a.start.min(b.start), end: a.end.max(b.end) }
}

/// Returns the intersection of the ranges, or `None` if they do not overlap.
pub fn intersection(a: ByteRange, b: ByteRange) -> Option<ByteRange> {
    overlap(a, b).then(|| ByteRange { start: a.start.max(b.start), end: a.end.min(b.end) })
}

/// Returns the parts of `a` before and after `b`, which overlaps it.
fn without(a: ByteRange, b: ByteRange) -> impl Iterator<Item = ByteRange> {
    let before = b.start.checked_sub(1).map(|end| ByteRange { start: a.start, end });
    let after = b.end.checked_add(1).map(|start| ByteRange { start, end: a.end });
    [before, after].into_iter().flatten().filter(|rest| rest.start <= rest.end)
}
