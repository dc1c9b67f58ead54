//! The locks that are held.

use serde::{Deserialize, Serialize};

use super::range::{common, hull, overlap, touch, without};
use litefs_py_base::ports::{ByteRange, LockKind};

/// A lock that somebody holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Lock<O> {
    pub owner: O,
    /// The process that took it, for `F_GETLK`.
    pub pid: u32,
    pub range: ByteRange,
    /// Shared or exclusive.
    pub kind: LockKind,
}

/// A lock was refused because of another owner's.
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
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct LockTable<O> {
    /// The locks of one owner never overlap, and differ in kind if they are adjacent. They are sorted by start and
    /// owner, so a search finds the first one in the file. A file has at most a few dozen, one for each reader, so a
    /// linear search is fastest.
    held: Vec<Lock<O>>,
}

impl<O> Default for LockTable<O> {
    fn default() -> Self {
        Self { held: Vec::new() }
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
        if let Some(with) = self.get_lock(owner, range, kind) {
            return Err(Conflict { with });
        }
        self.unlock(owner, range);
        if kind != LockKind::Unlock && range.start <= range.end {
            self.insert(Lock { owner, pid, range, kind });
        }
        Ok(())
    }

    /// Implements `F_GETLK`: returns the first lock in the file that conflicts with this one. Its range is the whole
    /// run that its owner holds with that kind.
    #[must_use]
    pub fn get_lock(&self, owner: O, range: ByteRange, kind: LockKind) -> Option<Lock<O>> {
        self.in_range(range).find(|held| held.owner != owner && conflict(held.kind, kind)).copied()
    }

    /// Releases the owner's locks on these bytes, and returns the parts that were released.
    pub fn unlock(&mut self, owner: O, range: ByteRange) -> Vec<Lock<O>> {
        let mut released = Vec::new();
        let mut rests = Vec::new();
        self.held.retain(|held| {
            let common = common(held.range, range).filter(|_| held.owner == owner);
            let Some(common) = common else { return true };
            released.push(Lock { range: common, ..*held });
            rests.extend(without(held.range, common).map(|rest| Lock { range: rest, ..*held }));
            false
        });
        self.held.extend(rests);
        self.sort();
        released
    }

    /// Releases and returns all locks of the owner, for example when a process has closed the file or died.
    pub fn unlock_all(&mut self, owner: O) -> Vec<Lock<O>> {
        self.unlock(owner, ByteRange { start: 0, end: u64::MAX })
    }

    /// Whether anyone holds an exclusive lock on any of these bytes.
    #[must_use]
    pub fn is_locked_exclusively(&self, range: ByteRange) -> bool {
        self.in_range(range).any(|held| held.kind == LockKind::Exclusive)
    }

    /// Who holds any of these bytes: the first exclusive lock, or else the first shared one.
    #[must_use]
    pub fn holder_of(&self, range: ByteRange) -> Option<Lock<O>> {
        self.in_range(range)
            .find(|held| held.kind == LockKind::Exclusive)
            .or_else(|| self.in_range(range).next())
            .copied()
    }

    /// All locks, sorted by their first byte.
    pub fn locks(&self) -> impl ExactSizeIterator<Item = &Lock<O>> {
        self.held.iter()
    }

    /// The locks that overlap this range, sorted by their first byte.
    fn in_range(&self, range: ByteRange) -> impl Iterator<Item = &Lock<O>> {
        self.held.iter().filter(move |held| overlap(held.range, range))
    }

    /// Adds a lock on bytes of which its owner holds none. Adjacent locks of the same owner and kind are merged into
    /// it, and get its process id.
    fn insert(&mut self, mut lock: Lock<O>) {
        // There is at most one neighbour on each side, and it touches no further lock of that kind.
        self.held.retain(|held| {
            let merges =
                held.owner == lock.owner && held.kind == lock.kind && touch(held.range, lock.range);
            if merges {
                lock.range = hull(held.range, lock.range);
            }
            !merges
        });
        self.held.push(lock);
        self.sort();
    }

    fn sort(&mut self) {
        self.held.sort_unstable_by_key(|held| (held.range.start, held.owner));
    }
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
