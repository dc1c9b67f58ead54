//! Lists the small writes into a large open file.
//!
//! A file is a list of *pieces* of 64 KiB. A write normally copies its whole piece from the cluster into the *spool*,
//! the local file of the *draft* (the uncommitted state of the open file). An *overwrite* skips that, and its bytes are
//! laid over the cluster's piece at each read.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::spool::Spool;
use crate::tables::{HOLE, PIECE_BYTES, PieceId};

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
