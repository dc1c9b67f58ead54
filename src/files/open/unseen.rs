//! The changes of other nodes that a merge has put beneath a file's programs, and that those have not read since.
//!
//! Rule 140: the draft has the newest version after a merge, but its programs still compute from what they read before. So
//! they must not overwrite these bytes.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::error::{FileError, Result};
use crate::tables::{HOLE, PIECE_BYTES, PieceId};

/// Of a piece that keeps changing, only the first changes and the last one are told apart.
const CHANGES_A_PIECE_MAX: usize = 8;

/// The ids that a piece had before and after each change, by the piece's index.
#[derive(Default)]
pub struct Unseen(BTreeMap<usize, Vec<(PieceId, PieceId)>>);

fn indices(range: &Range<u64>) -> Range<usize> {
    (range.start / PIECE_BYTES) as usize..range.end.div_ceil(PIECE_BYTES) as usize
}

impl Unseen {
    /// Other nodes have changed a version with the pieces `before` into one with the pieces `after`.
    pub fn add(&mut self, before: &[PieceId], after: &[PieceId]) {
        for index in 0..before.len().max(after.len()) {
            let [before, after] = [before, after].map(|ids| *ids.get(index).unwrap_or(&HOLE));
            if before != after {
                let changes = self.0.entry(index).or_default();
                changes.truncate(CHANGES_A_PIECE_MAX - 1);
                changes.push((before, after));
            }
        }
    }

    /// The kernel has read this range.
    pub fn forget(&mut self, range: &Range<u64>) {
        self.0.extract_if(indices(range), |_, _| true).for_each(drop);
    }

    pub fn pieces(&self) -> impl Iterator<Item = PieceId> {
        self.0.values().flatten().flat_map(|(before, after)| [*before, *after])
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    /// Whether one of the changes lies in this range. A change whose pieces have expired is minutes old, and is passed over.
    pub fn touches(
        &self,
        range: &Range<u64>,
        read: impl Fn(PieceId) -> Result<Vec<u8>>,
    ) -> Result<bool> {
        for (index, changes) in self.0.range(indices(range)) {
            let start = *index as u64 * PIECE_BYTES;
            let within = |at: u64| at.saturating_sub(start).min(PIECE_BYTES) as usize;
            for (before, after) in changes {
                let (before, after) = match read(*before).and_then(|it| Ok((it, read(*after)?))) {
                    Err(FileError::PieceGone) => continue,
                    both => both?,
                };
                let differs = |at| before.get(at).unwrap_or(&0) != after.get(at).unwrap_or(&0);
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
        let mut unseen = Unseen::default();
        unseen.add(&[1, 9], &[2, 2, 1]);
        let [second, third] = [PIECE_BYTES, 2 * PIECE_BYTES];
        let ranges = [0..3, 2..4, second..third, third..third + 1, third + 5..third + 9];
        let touched = |unseen: &Unseen| ranges.clone().map(|it| unseen.touches(&it, read).unwrap());
        assert_eq!(touched(&unseen), [false, true, false, true, false]);
        unseen.forget(&(0..4096));
        assert_eq!(touched(&unseen), [false, false, false, true, false]);
    }
}
