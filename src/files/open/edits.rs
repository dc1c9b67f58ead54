//! Tracks which bytes of an open file were changed, and by whom.
//!
//! A *draft* is an open file with the writes that only this node has so far. Its content is a list of *pieces* of
//! 64 KiB, and its written bytes are in its *spool*, a local file. If another node commits a version meanwhile, only
//! the changed bytes are merged into that version, so that neither writer undoes the other.
//!
//! This file has three independent helpers of the draft:
//!
//! - [`joined`] and [`take_changes`] compute the ranges that local programs have written.
//! - [`Overwrites`] lists the small writes into large files. A write normally copies its whole piece from the cluster
//!   into the spool first. An *overwrite* skips that, and its bytes are laid over the cluster's piece at each read.
//! - [`UnreadChanges`] lists what a merge has brought in from other nodes, and local programs have not read yet.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::spool::Spool;
use crate::error::{FileError, Result};
use crate::tables::{HOLE, PIECE_BYTES, PieceId};

/// A page of a mapping with more changed places than this counts as changed from the first of them to the last.
const RUNS_PER_PAGE_MAX: usize = 32;
const PAGE_BYTES: usize = 4096;

/// Sorts ranges, and joins those that overlap or touch.
pub fn joined(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    // `dedup_by` drops `next` if the closure returns true, so the closure first extends the range that stays.
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Finds what a program has changed in the whole pages that the kernel has `written` back from a mapping. It copies
/// those bytes into `current`, the draft's content of the same pages, and returns their ranges.
///
/// A merge may have changed the draft after the kernel read these pages. They then differ from `current` even where the
/// program has stored nothing. So `earlier` has the same pages from before each such merge, and a byte that equals one
/// of those does not count as changed.
pub fn take_changes(current: &mut [u8], written: &[u8], earlier: &[Vec<u8>]) -> Vec<Range<usize>> {
    let mut changes = Vec::new();
    for start in (0..current.len()).step_by(PAGE_BYTES) {
        let page = start..current.len().min(start + PAGE_BYTES);
        if current[page.clone()] == written[page.clone()] {
            continue;
        }
        // The runs of consecutive changed bytes in this page.
        let mut runs: Vec<Range<usize>> = Vec::new();
        for offset in page {
            let byte = written[offset];
            // An earlier version may be shorter, and the kernel has zeros beyond its end.
            let had_byte = |version: &Vec<u8>| byte == version.get(offset).copied().unwrap_or(0);
            if byte == current[offset] || earlier.iter().any(had_byte) {
                continue;
            }
            current[offset] = byte;
            match runs.last_mut() {
                Some(run) if run.end == offset => run.end += 1,
                _ => runs.push(offset..offset + 1),
            }
        }
        match runs.as_slice() {
            [first, .., last] if runs.len() > RUNS_PER_PAGE_MAX => {
                changes.push(first.start..last.end);
            }
            _ => changes.extend(runs),
        }
    }
    changes
}

// Beyond any of these three limits, a write copies its piece into the spool, and does not become an overwrite.
/// How many bytes of one piece may be overwritten.
const OVERWRITTEN_BYTES_MAX: u64 = PIECE_BYTES / 4;
/// How many overwrites one piece may have.
const OVERWRITES_PER_PIECE_MAX: usize = 16;
/// How many pieces of a draft may have overwrites.
const OVERWRITTEN_PIECES_MAX: usize = 256;

/// The small writes into pieces that a draft has not copied: their ranges in the file, by the index of their piece.
///
/// The spool has only the written bytes of such a piece. This list is not saved, because it can be derived: it is the
/// written ranges that lie in a piece which the cluster stores.
#[derive(Default)]
pub struct Overwrites(BTreeMap<usize, Vec<Range<u64>>>);

/// Splits a range of the file at the borders of pieces, and returns each part with the index of its piece.
pub fn by_piece(range: Range<u64>) -> impl Iterator<Item = (usize, Range<u64>)> {
    (range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES)).map(move |index| {
        let start = index * PIECE_BYTES;
        (index as usize, range.start.max(start)..range.end.min(start + PIECE_BYTES))
    })
}

impl Overwrites {
    /// Derives the overwrites of a draft that the previous daemon has left, from its written ranges and its pieces.
    pub fn from_written_ranges(written: Vec<Range<u64>>, pieces: &[PieceId]) -> Self {
        let mut overwrites = Self::default();
        for (index, part) in
            written.into_iter().filter(|range| !range.is_empty()).flat_map(by_piece)
        {
            // The id of a piece that was copied into the spool is below `HOLE`.
            let is_in_cluster = pieces.get(index).is_some_and(|id| *id > HOLE);
            if is_in_cluster {
                overwrites.add(index, part);
            }
        }
        overwrites
    }

    /// Whether the piece can take this further overwrite within the limits.
    pub fn has_room(&self, index: usize, part: &Range<u64>) -> bool {
        let earlier = self.0.get(&index).map_or(&[][..], Vec::as_slice);
        let bytes: u64 = earlier.iter().chain([part]).map(|range| range.end - range.start).sum();
        bytes <= OVERWRITTEN_BYTES_MAX
            && earlier.len() < OVERWRITES_PER_PIECE_MAX
            && self.0.len() < OVERWRITTEN_PIECES_MAX
    }

    pub fn add(&mut self, index: usize, part: Range<u64>) {
        self.0.entry(index).or_default().push(part);
    }

    pub fn has(&self, index: usize) -> bool {
        self.0.contains_key(&index)
    }

    pub fn indices(&self) -> Vec<usize> {
        self.0.keys().copied().collect()
    }

    pub fn remove(&mut self, index: usize) {
        self.0.remove(&index);
    }

    /// Forgets the overwrites from the piece `first` on, because the file is truncated there.
    pub fn remove_from(&mut self, first: usize) {
        self.0.split_off(&first);
    }

    /// Lays the overwrites over `bytes`, which were read from one piece of the cluster, at this `offset` of the file.
    pub fn apply_to(&self, bytes: &mut [u8], offset: u64, spool: &Spool) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        for range in self.0.get(&((offset / PIECE_BYTES) as usize)).into_iter().flatten() {
            let [part_start, part_end] =
                [range.start, range.end].map(|bound| bound.clamp(offset, end));
            let part = (part_start - offset) as usize..(part_end - offset) as usize;
            spool.read(part_start, &mut bytes[part])?;
        }
        Ok(())
    }
}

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
fn indices(range: &Range<u64>) -> Range<usize> {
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
        self.0.extract_if(indices(range), |_, _| true).for_each(drop);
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
        for (index, changes) in self.0.range(indices(range)) {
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
    fn ranges_are_joined_only_where_they_touch() {
        assert_eq!(joined(vec![8..9, 0..3, 3..5, 6..6, 1..2]), [0..5, 8..9]);
    }

    /// Another node has changed the second word, and the kernel still had the page from before that.
    #[test]
    fn bytes_that_are_only_old_in_a_mapping_are_no_change() {
        let mut current = *b"aa BB cc";
        let earlier = [b"aa bb cc".to_vec()];
        assert_eq!(take_changes(&mut current, b"AA bb cC", &earlier), [0..2, 7..8]);
        assert_eq!(&current, b"AA BB cC");
    }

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
