//! What the Raft log knows about its own history, for the comparison with another node's ([`crate::history`]). The two
//! can differ in committed entries, which is a *fork*, if machines were restored from older copies.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::Log;
use super::memory::Memory;
use litefs_py_base::EntryId;

/// Identifies an entry by its id and its content. After a fork, two different entries can have the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryDigest {
    pub id: EntryId,
    /// The CRC-32C of the encoded entry.
    pub crc: u32,
}

/// Whether no log can have both entries, because the terms in a log never fall.
pub fn contradict(a: EntryId, b: EntryId) -> bool {
    (a.index <= b.index && a.term > b.term) || (b.index <= a.index && b.term > a.term)
}

/// The later of the stored commit index and the last purged entry. The commit index can be older than an installed
/// snapshot.
fn known_committed(memory: &Memory) -> Option<EntryId> {
    memory.committed.into_iter().chain(memory.purged).max_by_key(|id| id.index)
}

impl Log {
    /// The last entry that this node knows to be committed.
    pub fn known_committed(&self) -> Option<EntryId> {
        known_committed(&self.shared.inner().memory)
    }

    /// The digests of those entries of a range that the log has.
    pub fn digests(&self, range: Range<u64>) -> Vec<EntryDigest> {
        let state = self.shared.inner();
        let slots = range.filter_map(|index| state.memory.slot(index));
        slots.map(|slot| EntryDigest { id: slot.id, crc: slot.crc }).collect()
    }

    /// The indexes at which a term begins.
    pub fn term_starts(&self) -> Vec<u64> {
        self.shared.inner().memory.term_starts()
    }

    /// Returns the first of these entries of a leader that contradicts a committed one, and so must not replace it. A
    /// leader whose `term` is over is not checked: it is refused anyway, and may have entries that were never
    /// committed.
    pub fn find_fork(&self, term: u64, ids: impl IntoIterator<Item = EntryId>) -> Option<EntryId> {
        let memory = &self.shared.inner().memory;
        let is_over = memory.vote.is_some_and(|vote| term < vote.term);
        if is_over {
            return None;
        }
        let committed = known_committed(memory)?;
        ids.into_iter().find(|id| {
            // The committed entry of this node that is closest to the leader's entry.
            let own = match memory.slot(id.index) {
                _ if id.index > committed.index => Some(committed),
                Some(slot) => Some(slot.id),
                None => memory.purged,
            };
            own.is_some_and(|own| contradict(*id, own))
        })
    }
}
