//! Lists what a merge has brought into an open file from other nodes, and local programs have not read yet.
//!
//! A *draft* is an open file with the writes that only this node has. Its content is a list of *pieces* of 64 KiB.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::error::{FileError, Result};
use crate::tables::{HOLE, PIECE_BYTES, PieceId};

/// Of a piece that keeps changing, only this many changes are kept: the first ones, and the last one.
const CHANGES_PER_PIECE_MAX: usize = 8;

/// The changes of other nodes that a merge has put into a draft, and that its programs have not read since. For the
/// index of each such piece, it has the piece's ids before and after each change.
///
/// The draft has the newest version after a merge, but its programs still compute from what they read before. So the
/// draft refuses a write that [`Self::touches`] these changes, until the pieces are read again.
#[derive(Default)]
pub struct UnreadChanges(BTreeMap<usize, Vec<(PieceId, PieceId)>>);

/// Returns the indices of the pieces that a range of the file touches.
fn pieces_touched_by(range: &Range<u64>) -> Range<usize> {
    (range.start / PIECE_BYTES) as usize..range.end.div_ceil(PIECE_BYTES) as usize
}

impl UnreadChanges {
    /// Notes that other nodes have changed a version with the pieces `before` into one with the pieces `after`.
    pub fn add(&mut self, before: &[PieceId], after: &[PieceId]) {
        for index in 0..before.len().max(after.len()) {
            let [before, after] = [before, after].map(|ids| *ids.get(index).unwrap_or(&HOLE));
            if before != after {
                let changes = self.0.entry(index).or_default();
                changes.truncate(CHANGES_PER_PIECE_MAX - 1);
                changes.push((before, after));
            }
        }
    }

    /// Forgets the changes of the pieces in this range, which the kernel has read.
    pub fn forget(&mut self, range: &Range<u64>) {
        self.0.extract_if(pieces_touched_by(range), |_, _| true).for_each(drop);
    }

    /// Returns the ids of all pieces that [`Self::touches`] may have to read.
    pub fn pieces(&self) -> impl Iterator<Item = PieceId> {
        self.0.values().flatten().flat_map(|(before, after)| [*before, *after])
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Whether another node has changed a byte in this range. It compares the bytes of each piece before and after the
    /// change, which `read` returns. If the cluster has deleted one of the two, the change is minutes old, and is
    /// ignored.
    pub fn touches(
        &self,
        range: &Range<u64>,
        read: impl Fn(PieceId) -> Result<Vec<u8>>,
    ) -> Result<bool> {
        for (index, changes) in self.0.range(pieces_touched_by(range)) {
            let start = *index as u64 * PIECE_BYTES;
            let within = |offset: u64| offset.saturating_sub(start).min(PIECE_BYTES) as usize;
            for (old_id, new_id) in changes {
                let both = read(*old_id).and_then(|old| Ok((old, read(*new_id)?)));
                let (old, new) = match both {
                    Err(FileError::PieceGone) => continue,
                    both => both?,
                };
                // Zeros follow the stored bytes of a piece.
                let differs =
                    |offset| old.get(offset).unwrap_or(&0) != new.get(offset).unwrap_or(&0);
                if (within(range.start)..within(range.end)).any(differs) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_bytes_count_and_only_until_they_are_read() {
        let read = |id| match id {
            HOLE => Ok(Vec::new()),
            1 => Ok(b"aa bb".to_vec()),
            2 => Ok(b"aa BB".to_vec()),
            _ => Err(FileError::PieceGone),
        };
        let mut unread_changes = UnreadChanges::default();
        unread_changes.add(&[1, 9], &[2, 2, 1]);
        let [second, third] = [PIECE_BYTES, 2 * PIECE_BYTES];
        let ranges = [0..3, 2..4, second..third, third..third + 1, third + 5..third + 9];
        let touched = |unread_changes: &UnreadChanges| {
            ranges.clone().map(|it| unread_changes.touches(&it, read).unwrap())
        };
        assert_eq!(touched(&unread_changes), [false, true, false, true, false]);
        unread_changes.forget(&(0..4096));
        assert_eq!(touched(&unread_changes), [false, false, false, true, false]);
    }
}
