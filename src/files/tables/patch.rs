//! Describes a *piece*, 64 KiB of a file's content, by its differences from another piece, its *base*.

use serde::{Deserialize, Serialize};

use litefs_py_blocks::PIECE_BYTES;

/// Pieces are compared in units of this size.
const UNIT_BYTES: usize = 64;

/// The differences of a piece from its base. With it, a small write into a large file takes about its own size.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch {
    /// The base is cut to this length, or filled with zeros.
    len: usize,
    /// The changed bytes, each stretch with its offset in the piece.
    ranges: Vec<(usize, bytes::Bytes)>,
}

impl Patch {
    /// Returns the patch that turns `base` into `new`.
    pub fn between(base: &[u8], new: &[u8]) -> Self {
        let mut base = base.to_vec();
        base.resize(new.len(), 0);
        let mut ranges: Vec<std::ops::Range<usize>> = Vec::new();
        for start in (0..new.len()).step_by(UNIT_BYTES) {
            let unit = start..new.len().min(start + UNIT_BYTES);
            if base[unit.clone()] != new[unit.clone()] {
                match ranges.last_mut() {
                    Some(last) if last.end == start => last.end = unit.end,
                    _ => ranges.push(unit),
                }
            }
        }
        let with_bytes = |range: std::ops::Range<usize>| (range.start, new[range].to_vec().into());
        Self { len: new.len(), ranges: ranges.into_iter().map(with_bytes).collect() }
    }

    /// How many bytes it changes.
    pub fn changed_len(&self) -> usize {
        self.ranges.iter().map(|(_, bytes)| bytes.len()).sum()
    }

    /// Turns the bytes of the base into those of the patched piece. Even with a damaged patch, the result is no longer
    /// than a piece.
    pub fn apply_to(&self, piece: &mut Vec<u8>) {
        piece.resize(self.len.min(PIECE_BYTES as usize), 0);
        for (offset, bytes) in &self.ranges {
            if let Some(place) = piece.get_mut(*offset..offset.saturating_add(bytes.len())) {
                place.copy_from_slice(bytes);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_patch_makes_the_new_piece_and_has_little_else(
            base in proptest::collection::vec(0..3_u8, 0..900),
            len in 0..900_usize,
            writes in proptest::collection::vec(0..900_usize, 0..4),
        ) {
            let mut new = base.clone();
            new.resize(len, 0);
            writes.iter().filter(|at| **at < len).for_each(|at| new[*at] = 9);
            let patch = Patch::between(&base, &new);
            prop_assert!(patch.changed_len() <= writes.len() * UNIT_BYTES);
            let mut patched = base;
            patch.apply_to(&mut patched);
            prop_assert_eq!(patched, new);
        }
    }
}
