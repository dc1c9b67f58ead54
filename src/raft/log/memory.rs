//! The part of the Raft log that is in memory: an index of all entries, a cache of the newest ones, the vote, and how
//! far the log is committed, flushed and purged.
//!
//! The `Log` keeps it under its lock, and changes it at once when a caller appends, truncates or purges. The disk
//! follows later, and the writer thread then reports where each entry is ([`Memory::written`]). A *segment* is one file
//! of the log. A *staged file* has the pages of a transaction that is too large for its entry, and counts toward the
//! size of the log.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;

use super::super::types::Entry;
use super::super::wire::WireVote;
use super::staged::StagedName;
use litefs_py_base::EntryId;

/// Where the record of an entry is on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordLocation {
    pub segment: u64,
    pub offset: u32,
}

/// All that is known of one entry without reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    pub id: EntryId,
    /// The length of the encoded entry, in bytes.
    pub len: u32,
    /// The CRC-32C of the encoded entry, which is the same on every node.
    pub crc: u32,
    /// The place on disk, or `None` if the entry is not written yet.
    pub location: Option<RecordLocation>,
    /// The staged file that the entry names.
    pub staged: Option<Box<StagedName>>,
}

/// An entry for a reader: from the cache, or still to be read from disk.
pub enum Found {
    Cached(Entry),
    OnDisk(Slot, RecordLocation),
}

/// The index and the cache of the log, and its latest vote and commit index.
#[derive(Default)]
pub struct Memory {
    /// One slot for each entry of the log, in order and without gaps.
    slots: VecDeque<Slot>,
    /// The entries of the last `cache.len()` slots. It always includes those that are not written yet.
    cache: VecDeque<Entry>,
    cache_bytes: u64,
    /// The size of all entries and of their staged files.
    bytes: u64,
    /// The last entry that was dropped from the front of the log.
    pub purged: Option<EntryId>,
    pub vote: Option<WireVote>,
    pub committed: Option<EntryId>,
    /// The index after the last durable entry.
    pub flushed: u64,
}

impl Memory {
    /// Builds the index from the log as recovery found it, all of which is durable.
    pub fn recovered(
        slots: VecDeque<Slot>,
        purged: Option<EntryId>,
        vote: Option<WireVote>,
        committed: Option<EntryId>,
    ) -> Self {
        let bytes = slots.iter().map(disk_bytes).sum();
        let mut memory = Self { slots, bytes, purged, vote, committed, ..Self::default() };
        memory.flushed = memory.next();
        // The stored commit index may be ahead of the entries that are left, and only those can be applied.
        memory.committed = match (memory.committed, memory.last()) {
            (Some(committed), Some(last)) if committed.index <= last.index => Some(committed),
            (Some(_), last) => last,
            (None, _) => None,
        };
        memory
    }

    /// The last entry, or the last purged one if the log is empty.
    pub fn last(&self) -> Option<EntryId> {
        self.slots.back().map(|slot| slot.id).or(self.purged)
    }

    /// The index after the last entry.
    fn next(&self) -> u64 {
        self.last().map_or(0, |id| id.index.saturating_add(1))
    }

    fn first(&self) -> Option<u64> {
        self.slots.front().map(|slot| slot.id.index)
    }

    /// The size of all entries and of the staged files that they name, in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn bytes_in(&self, range: Range<u64>) -> u64 {
        range.filter_map(|index| self.slot(index)).map(disk_bytes).sum()
    }

    /// Converts an index of the log into one of `slots`, which may be beyond their end.
    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.first()?)?).ok()
    }

    pub fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(self.position(index)?)
    }

    /// The indexes of the entries with which a new term begins.
    pub fn term_starts(&self) -> Vec<u64> {
        // Finds the first entry of a later term than that of `before`, by binary search, because terms never fall.
        let next_start = |before: Option<EntryId>| {
            let term = before.map(|id| id.term);
            let position =
                self.slots.partition_point(|slot| term.is_some_and(|term| slot.id.term <= term));
            self.slots.get(position).map(|slot| slot.id)
        };
        let starts = std::iter::successors(next_start(self.purged), |id| next_start(Some(*id)));
        starts.map(|id| id.index).collect()
    }

    /// Adds the next entry. Returns `false`, and changes nothing, if its index does not follow the last one
    /// that is stored. Without a stored entry, any index is accepted.
    pub fn push(&mut self, slot: Slot, entry: Entry) -> bool {
        if self.slots.back().is_some_and(|last| last.id.index.checked_add(1) != Some(slot.id.index))
        {
            return false;
        }
        self.bytes += disk_bytes(&slot);
        self.cache_bytes += cache_cost(&slot);
        self.slots.push_back(slot);
        self.cache.push_back(entry);
        true
    }

    /// Notes that an entry is durable, and where, unless another entry has replaced it since.
    pub fn written(&mut self, id: EntryId, location: RecordLocation) {
        let Some(position) = self.position(id.index) else { return };
        if let Some(slot) = self.slots.get_mut(position).filter(|slot| slot.id == id) {
            slot.location = Some(location);
            self.flushed = self.flushed.max(id.index.saturating_add(1));
        }
    }

    /// Drops the oldest entries from the cache until it fits into `limit` bytes. Entries that are
    /// not written yet stay.
    pub fn shrink_cache(&mut self, limit: u64) {
        while self.cache_bytes > limit {
            let oldest = self.slots.len() - self.cache.len();
            match self.slots.get(oldest) {
                Some(slot) if slot.location.is_some() => {
                    self.cache_bytes -= cache_cost(slot);
                    self.cache.pop_front();
                }
                _ => return,
            }
        }
    }

    /// Drops everything after `last`.
    pub fn truncate_after(&mut self, last: Option<EntryId>) {
        let next = last.map_or(0, |id| id.index.saturating_add(1));
        while self.slots.back().is_some_and(|slot| slot.id.index >= next) {
            let Some(slot) = self.slots.pop_back() else { break };
            self.bytes -= disk_bytes(&slot);
            if self.cache.pop_back().is_some() {
                self.cache_bytes -= cache_cost(&slot);
            }
        }
        self.flushed = self.flushed.min(next);
    }

    /// Drops everything up to `upto`.
    pub fn purge(&mut self, upto: EntryId) {
        while self.slots.front().is_some_and(|slot| slot.id.index <= upto.index) {
            // The cache has the newest entries, so it has the oldest one only if it has all of them.
            if self.cache.len() == self.slots.len() {
                self.cache.pop_front();
                self.cache_bytes -= self.slots.front().map_or(0, cache_cost);
            }
            let Some(slot) = self.slots.pop_front() else { break };
            self.bytes -= disk_bytes(&slot);
        }
        if self.purged.is_none_or(|purged| purged.index < upto.index) {
            self.purged = Some(upto);
        }
        self.flushed = self.flushed.max(self.purged.map_or(0, |id| id.index.saturating_add(1)));
    }

    /// Looks up the entries of a range, as many as fit into `limit` bytes, but at least one.
    pub fn find(&self, range: Range<u64>, limit: u64) -> Vec<Found> {
        let Some(first) = self.first() else { return Vec::new() };
        let uncached = self.slots.len() - self.cache.len();
        let mut found = Vec::new();
        let mut bytes = 0;
        for index in range.start.max(first)..range.end.min(self.next()) {
            let Some(position) = self.position(index) else { break };
            let Some(slot) = self.slots.get(position) else { break };
            bytes += u64::from(slot.len);
            if bytes > limit && !found.is_empty() {
                break;
            }
            let cached = position.checked_sub(uncached).and_then(|at| self.cache.get(at));
            match (cached, slot.location) {
                (Some(entry), _) => found.push(Found::Cached(entry.clone())),
                (None, Some(location)) => found.push(Found::OnDisk(slot.clone(), location)),
                // Cannot happen: an unwritten entry is always cached.
                (None, None) => break,
            }
        }
        found
    }

    /// The index up to which the log has to be purged so that at most `keep` bytes are left, or `None` if it is small
    /// enough.
    pub fn purgeable(&self, keep: u64) -> Option<u64> {
        let mut kept = 0;
        for slot in self.slots.iter().rev() {
            kept += disk_bytes(slot);
            if kept > keep {
                return Some(slot.id.index);
            }
        }
        None
    }

    /// The hashes of the staged files that entries name, and that therefore must not be removed.
    pub fn staged(&self) -> HashSet<[u8; 32]> {
        self.slots.iter().filter_map(|slot| Some(slot.staged.as_ref()?.sha256)).collect()
    }
}

/// The bytes that purging an entry frees on disk, with the staged file that it names.
fn disk_bytes(slot: &Slot) -> u64 {
    u64::from(slot.len) + slot.staged.as_ref().map_or(0, |staged| staged.len)
}

/// The bytes that an entry takes in the cache. For a small one that is mostly the size of the type.
fn cache_cost(slot: &Slot) -> u64 {
    u64::from(slot.len) + size_of::<Entry>() as u64
}
