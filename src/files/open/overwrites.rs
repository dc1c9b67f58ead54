//! Small writes into pieces that a draft has not copied. The spool has only the written bytes of such a piece.
//!
//! Nothing else is stored for them: they are the written ranges that lie in a piece of the tree or of a block.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use super::spool::Spool;
use crate::tables::{HOLE, PIECE_BYTES, PieceId};

/// A piece is copied when it would have more bytes or writes than this, or so many others have overwrites.
const BYTES_MAX: u64 = PIECE_BYTES / 4;
const WRITES_MAX: usize = 16;
const PIECES_MAX: usize = 256;

/// The ranges of the file, by the index of their piece.
#[derive(Default)]
pub struct Overwrites(BTreeMap<usize, Vec<Range<u64>>>);

/// The parts of a range, each with the index of its piece.
pub fn by_piece(range: Range<u64>) -> impl Iterator<Item = (usize, Range<u64>)> {
    (range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES)).map(move |index| {
        let start = index * PIECE_BYTES;
        (index as usize, range.start.max(start)..range.end.min(start + PIECE_BYTES))
    })
}

impl Overwrites {
    /// Those of a draft that the previous daemon has left.
    pub fn among(written: Vec<Range<u64>>, pieces: &[PieceId]) -> Self {
        let mut all = Self::default();
        for (index, part) in written.into_iter().filter(|it| !it.is_empty()).flat_map(by_piece) {
            if pieces.get(index).is_some_and(|id| *id > HOLE) {
                all.add(index, part);
            }
        }
        all
    }

    pub fn has_room(&self, index: usize, part: &Range<u64>) -> bool {
        let earlier = self.0.get(&index).map_or(&[][..], Vec::as_slice);
        let bytes: u64 = earlier.iter().chain([part]).map(|range| range.end - range.start).sum();
        bytes <= BYTES_MAX && earlier.len() < WRITES_MAX && self.0.len() < PIECES_MAX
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

    /// The file is cut before this piece.
    pub fn remove_from(&mut self, first: usize) {
        self.0.split_off(&first);
    }

    /// `bytes` are those of one piece, from this offset of the file on.
    pub fn apply_to(&self, bytes: &mut [u8], offset: u64, spool: &Spool) -> io::Result<()> {
        let end = offset + bytes.len() as u64;
        for range in self.0.get(&((offset / PIECE_BYTES) as usize)).into_iter().flatten() {
            let [from, to] = [range.start, range.end].map(|at| at.clamp(offset, end));
            spool.read(from, &mut bytes[(from - offset) as usize..(to - offset) as usize])?;
        }
        Ok(())
    }
}
