//! What the log knows about its history, for the comparison with another one ([`crate::history`]).

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Log;
use super::memory::Memory;
use litefs_py_base::EntryId;

/// Stands for an entry with its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub id: EntryId,
    /// The CRC-32C of the encoded entry.
    pub crc: u32,
}

/// Whether no log can have both entries, because the terms in a log never fall.
pub fn contradict(a: EntryId, b: EntryId) -> bool {
    (a.index <= b.index && a.term > b.term) || (b.index <= a.index && b.term > a.term)
}

/// The committed mark can be older than a snapshot.
fn known_committed(memory: &Memory) -> Option<EntryId> {
    memory.committed.into_iter().chain(memory.purged).max_by_key(|id| id.index)
}

impl Log {
    /// The last entry that this node knows to be committed.
    pub fn known_committed(&self) -> Option<EntryId> {
        known_committed(&self.shared.state().memory)
    }

    /// The marks of those entries of a range that the log has.
    pub fn marks(&self, range: Range<u64>) -> Vec<Mark> {
        let state = self.shared.state();
        let slots = range.filter_map(|index| state.memory.slot(index));
        slots.map(|slot| Mark { id: slot.id, crc: slot.crc }).collect()
    }

    /// The indexes at which a term begins.
    pub fn term_starts(&self) -> Vec<u64> {
        self.shared.state().memory.term_starts()
    }

    /// Rule 103: the first of these entries of a leader that contradicts a committed one, and so must not replace it. A
    /// leader whose `term` is over is refused anyway, and may have entries that were never committed.
    pub fn find_fork(&self, term: u64, ids: impl IntoIterator<Item = EntryId>) -> Option<EntryId> {
        let memory = &self.shared.state().memory;
        let is_over = memory.vote.is_some_and(|vote| term < vote.term);
        let committed = known_committed(memory).filter(|_| !is_over)?;
        ids.into_iter().find(|id| {
            let own = match memory.slot(id.index) {
                _ if id.index > committed.index => Some(committed),
                Some(slot) => Some(slot.id),
                None => memory.purged,
            };
            own.is_some_and(|own| contradict(*id, own))
        })
    }
}
