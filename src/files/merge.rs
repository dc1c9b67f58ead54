//! The three-way merge of a draft into a version of its file that another node committed meanwhile.
//!
//! A *draft* is what programs on this node have written to a file since they opened its *base* version. A version is a
//! list of *pieces* of 64 KiB, each identified by a [`PieceId`]. The id [`HOLE`] stands for zeros.
//!
//! [`crate::publish`] calls [`DraftChanges::merge`] in the transaction that *publishes* (commits) the draft. It copies
//! the bytes that the draft has written ("ours") onto the newest version ("theirs"). So ours always win in the result.
//! It also reports whether theirs differ from the base in those same bytes, and the caller decides what to do about
//! such a conflict. [`DraftChanges`] says which bytes the draft has written, and [`Upload`] provides their values.
//!
//! # Rules
//!
//! - **Only changed bytes are published.** Only the bytes in which a writer has changed its base are put onto a later
//!   version. Otherwise, if two nodes write different parts of a file, the second close would undo the first.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::choice::Overlap;
use super::error::{FileError, Result};
use super::tables::{HOLE, PIECE_BYTES, Piece, PieceId, Tables};
pub use super::upload::Upload;
use super::upload::padded;

/// How a draft differs from the version that it began with.
#[derive(Clone, Default)]
pub struct DraftChanges {
    /// The pieces of that version. `None` means that they were forgotten in a restart of the daemon.
    pub base: Option<Vec<PieceId>>,
    /// Copies of some of those pieces by their index, for the case that the cluster has deleted them since.
    pub base_copies: BTreeMap<usize, Arc<[u8]>>,
    /// The written ranges, sorted and disjoint.
    pub written: Vec<Range<u64>>,
    /// The smallest size to which the file was truncated, if it was. From there on the draft replaces everything,
    /// including the end of the file.
    pub truncated_to: Option<u64>,
    pub base_size: u64,
    /// The size of the file in the draft.
    pub size: u64,
}

/// The result of a merge: the new version, and whether both sides changed the same bytes.
pub struct Merged {
    pub pieces: Vec<PieceId>,
    pub size: u64,
    /// `None` if theirs has changed none of the bytes that the draft has written. `Equal` if it has changed some, all
    /// to the same values as the draft. Otherwise `Different`.
    pub overlap: Overlap,
}

/// How one piece that the draft has changed is merged.
enum PieceCase {
    /// Theirs still equals the base, so ours is used as it is, and there is no conflict.
    TheirsUnchanged,
    /// Theirs has changed, but the draft has overwritten every byte, so ours is used as it is.
    AllOverwritten,
    /// Theirs has changed, and the result has bytes of both sides.
    Mixed,
}

impl DraftChanges {
    /// Puts the draft's changes onto the newest version, which has the pieces `theirs` and the size `their_size`. It
    /// stores the pieces that mix both sides, and does not change the file itself.
    pub fn merge(
        &self,
        tables: &Tables<'_>,
        upload: &Upload,
        theirs: &[PieceId],
        their_size: u64,
    ) -> Result<Merged> {
        upload.check_voters(tables)?;
        let size = self.merged_size(their_size);
        // Begin with their pieces, and replace each one that the draft has changed.
        let mut merged = Merged { pieces: theirs.to_vec(), size, overlap: Overlap::None };
        merged.pieces.resize(size.div_ceil(PIECE_BYTES) as usize, HOLE);
        let longer_size = size.max(their_size);
        for (index, ranges) in self.changed_ranges_by_piece(longer_size) {
            let their_id = id_at(theirs, index);
            // These are the bytes of the merged piece, unless it is simply ours.
            let mixed_bytes = match self.classify(index, &ranges, their_id, their_size) {
                PieceCase::TheirsUnchanged => None,
                // Comparing the bytes could only find a conflict, and one is known already.
                PieceCase::AllOverwritten if merged.overlap == Overlap::Different => None,
                PieceCase::AllOverwritten => {
                    let (_, overlap) = self.overlay(tables, upload, index, ranges, their_id)?;
                    merged.overlap = merged.overlap.max(overlap);
                    None
                }
                PieceCase::Mixed => {
                    let (bytes, overlap) = self.overlay(tables, upload, index, ranges, their_id)?;
                    merged.overlap = merged.overlap.max(overlap);
                    Some(bytes)
                }
            };
            // A piece that the draft has truncated away matters only for finding a conflict.
            let Some(merged_id) = merged.pieces.get_mut(index) else { continue };
            *merged_id = match mixed_bytes {
                Some(mut bytes) => {
                    // The last piece ends with the file.
                    bytes.truncate((size - index as u64 * PIECE_BYTES) as usize);
                    tables.pieces().store_uploaded(&Piece::new(bytes))?
                }
                None => upload.store_piece(tables, index)?,
            };
        }
        Ok(merged)
    }

    /// Classifies the piece at `index`, in which the draft has changed these `ranges`.
    fn classify(
        &self,
        index: usize,
        ranges: &[Range<usize>],
        their_id: PieceId,
        their_size: u64,
    ) -> PieceCase {
        if self.equals_base(index, their_id, their_size) {
            PieceCase::TheirsUnchanged
        } else if ranges.iter().any(|range| range.len() == PIECE_BYTES as usize) {
            PieceCase::AllOverwritten
        } else {
            PieceCase::Mixed
        }
    }

    /// Whether their piece is known to have the base's bytes. The same id normally means that. But a node of release
    /// 0.3 or earlier appends to the last piece without changing its id.
    fn equals_base(&self, index: usize, their_id: PieceId, their_size: u64) -> bool {
        let may_have_grown = self.base_len(index) < PIECE_BYTES && their_size > self.base_size;
        self.base_id(index) == Some(their_id) && (their_id == HOLE || !may_have_grown)
    }

    /// Returns their piece with our `ranges` copied over it, and how their own changes overlap with these ranges.
    fn overlay(
        &self,
        tables: &Tables<'_>,
        upload: &Upload,
        index: usize,
        ranges: Vec<Range<usize>>,
        their_id: PieceId,
    ) -> Result<(Vec<u8>, Overlap)> {
        let ours = upload.read_piece(tables, index)?;
        let mut mixed = padded(tables.pieces().read(their_id)?);
        let base = self.read_base_piece(tables, index)?;
        let overlap = copy_ranges(ranges, &ours, &base, &mut mixed);
        Ok((mixed, overlap))
    }

    /// Returns the size that their version has after the draft's truncations and writes.
    fn merged_size(&self, their_size: u64) -> u64 {
        let written_end = self.written.last().map_or(0, |range| range.end);
        match self.truncated_to {
            Some(_) => self.size,
            // The draft has extended the file, perhaps without writing.
            None if self.size > self.base_size => their_size.max(self.size),
            None => their_size.max(written_end),
        }
    }

    /// Returns the id of a piece of the base, or `None` if the base was forgotten.
    fn base_id(&self, index: usize) -> Option<PieceId> {
        self.base.as_ref().map(|base| id_at(base, index))
    }

    /// Returns how many bytes of the base lie in this piece.
    fn base_len(&self, index: usize) -> u64 {
        self.base_size.saturating_sub(index as u64 * PIECE_BYTES).min(PIECE_BYTES)
    }

    /// Returns a piece of the base, padded with zeros to the full size.
    ///
    /// If the piece is unknown or deleted, and the draft has no copy of it, the result is all zeros. Every byte of
    /// theirs that is not zero then counts as their change.
    fn read_base_piece(&self, tables: &Tables<'_>, index: usize) -> Result<Vec<u8>> {
        let mut base = match self.base_id(index).map(|id| tables.pieces().read(id)) {
            None | Some(Err(FileError::PieceGone)) => {
                self.base_copies.get(&index).map_or_default(|copy| copy.to_vec())
            }
            Some(piece) => piece?,
        };
        base.truncate(self.base_len(index) as usize);
        Ok(padded(base))
    }

    /// Returns the ranges of the file that the draft has changed. A truncation counts as a change of everything from
    /// there to the end of the last piece of the longer version, which has `longer_size` bytes.
    fn changed_ranges(&self, longer_size: u64) -> impl Iterator<Item = Range<u64>> {
        let after_cut = self.truncated_to.map(|cut| cut..longer_size.next_multiple_of(PIECE_BYTES));
        let cut = self.truncated_to.unwrap_or(u64::MAX);
        let before_cut = self.written.iter().map(move |range| range.start..range.end.min(cut));
        before_cut.chain(after_cut).filter(|range| !range.is_empty())
    }

    /// Returns the [`Self::changed_ranges`] by the index of their piece, and relative to its start.
    fn changed_ranges_by_piece(&self, longer_size: u64) -> BTreeMap<usize, Vec<Range<usize>>> {
        let mut pieces = BTreeMap::<_, Vec<_>>::new();
        for range in self.changed_ranges(longer_size) {
            for index in range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES) {
                let within = |offset: u64| {
                    offset.saturating_sub(index * PIECE_BYTES).min(PIECE_BYTES) as usize
                };
                pieces
                    .entry(index as usize)
                    .or_default()
                    .push(within(range.start)..within(range.end));
            }
        }
        pieces
    }
}

/// Returns the id at `index`. A piece beyond the end is a hole.
fn id_at(pieces: &[PieceId], index: usize) -> PieceId {
    pieces.get(index).copied().unwrap_or(HOLE)
}

/// Copies these ranges of a piece from `ours` into `theirs`. Returns how their changes from `base` overlap with ours.
fn copy_ranges(ranges: Vec<Range<usize>>, ours: &[u8], base: &[u8], theirs: &mut [u8]) -> Overlap {
    let mut overlap = Overlap::None;
    for offset in ranges.into_iter().flatten() {
        if theirs[offset] != base[offset] {
            let is_equal = theirs[offset] == ours[offset];
            overlap = overlap.max(if is_equal { Overlap::Equal } else { Overlap::Different });
        }
        theirs[offset] = ours[offset];
    }
    overlap
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::open::LOCAL;

    /// A program cuts the file, perhaps, and then writes one range.
    type Edit = (Option<usize>, usize, usize);

    fn edited(mut file: Vec<u8>, (cut, start, len): Edit, byte: u8) -> Vec<u8> {
        file.truncate(cut.unwrap_or(usize::MAX));
        file.resize(file.len().max(start + len), 0);
        file[start..start + len].fill(byte);
        file
    }

    fn upload(file: &[u8]) -> Upload {
        let unstored: BTreeMap<_, _> = file
            .chunks(PIECE_BYTES as usize)
            .map(|bytes| Piece::new(bytes.to_vec()))
            .enumerate()
            .collect();
        Upload { pieces: vec![LOCAL; unstored.len()], unstored, voter_set_id: None }
    }

    fn edit() -> impl Strategy<Value = Edit> {
        let place = || (0..5_usize, 0..3_usize).prop_map(|(half, more)| half * 32_768 + more);
        (proptest::option::weighted(0.3, place()), place(), place().prop_map(|len| len + 1))
    }

    /// A node of version 0.3 appends to a piece without changing its id, and those bytes must not be overwritten
    /// unnoticed.
    #[test]
    fn a_piece_that_has_grown_counts_as_changed() {
        let sql = crate::tables::fixtures::tree();
        let tables = Tables::new(&sql, 1, 0);
        let grown = upload(b"old new").store(&tables).unwrap();
        let merge = |own: &[u8], written: Range<u64>| {
            let base = Some(grown.clone());
            let written = vec![written];
            let size = own.len() as u64;
            let difference =
                DraftChanges { base, written, base_size: 3, size, ..DraftChanges::default() };
            let merged = difference.merge(&tables, &upload(own), &grown, 7).unwrap();
            (tables.pieces().read(merged.pieces[0]).unwrap(), merged.overlap)
        };
        assert_eq!(merge(b"Old", 0..1), (b"Old new".to_vec(), Overlap::None));
        assert_eq!(merge(b"old!", 3..4), (b"old!new".to_vec(), Overlap::Different));
        assert_eq!(merge(b"old ", 3..4), (b"old new".to_vec(), Overlap::Equal));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// The second of two writers must not undo what the first has written elsewhere in the file.
        #[test]
        fn the_merge_is_what_a_disk_has_after_both_edits(ours in edit(), theirs in edit()) {
            let sql = crate::tables::fixtures::tree();
            let tables = Tables::new(&sql, 1, 0);
            let base = vec![1; 140_000];
            let own = edited(base.clone(), ours, 2);
            let other = edited(base.clone(), theirs, 3);
            let written = ours.1 as u64..(ours.1 + ours.2) as u64;
            let difference = DraftChanges {
                base: Some(upload(&base).store(&tables).unwrap()),
                base_copies: BTreeMap::new(),
                written: vec![written],
                truncated_to: ours.0.map(|cut| cut as u64),
                base_size: base.len() as u64,
                size: own.len() as u64,
            };
            let their_pieces = upload(&other).store(&tables).unwrap();
            let merged = difference.merge(&tables, &upload(&own), &their_pieces, other.len() as u64).unwrap();
            let mut bytes: Vec<u8> = merged.pieces.iter().flat_map(|id| padded(tables.pieces().read(*id).unwrap())).collect();
            prop_assert!(bytes.split_off(merged.size as usize).iter().all(|byte| *byte == 0));
            let mut expected = edited(other.clone(), ours, 2);
            if ours.0.is_some() {
                expected.resize(own.len(), 0);
            }
            prop_assert!(bytes == expected);
            let count = |file: &[u8]| file.iter().map(|byte| usize::from(*byte == 3)).sum::<usize>();
            let is_conflict = merged.overlap == Overlap::Different;
            prop_assert!(is_conflict || count(&bytes) == count(&other));
            prop_assert!(!is_conflict || count(&bytes) < count(&other) || theirs.0.is_some());
        }
    }
}
