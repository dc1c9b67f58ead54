//! The three-way merge of a draft into a version of its file that another node committed meanwhile.
//!
//! A *draft* is what programs on this node have written to a file since they opened its *base* version. A version is a
//! list of *pieces* of 64 KiB, each identified by a [`PieceId`]. The id [`HOLE`] stands for zeros.
//!
//! [`crate::publish`] calls [`Difference::merge`] in the transaction that *publishes* (commits) the draft. It copies
//! the bytes that the draft has written ("ours") onto the newest version ("theirs"). So ours always win in the result.
//! It also reports whether theirs differ from the base in those same bytes, and the caller decides what to do about
//! such a conflict. [`Difference`] says which bytes the draft has written, and [`Upload`] provides their values.
//!
//! # Rules
//!
//! - **Only changed bytes are published.** A writer opens the newest version, and only the bytes that it changed are
//!   published onto a later one. Without it, two nodes write different parts of an upload, and the second close undoes
//!   the first.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use super::choice::Overlap;
use super::error::{FileError, Result};
use super::open::LOCAL;
use super::tables::{HOLE, PIECE_BYTES, Piece, PieceId, Tables};

/// The content of a draft, of which all but the last few pieces were sent to the cluster ahead of the commit.
pub struct Upload {
    /// The id of each piece, or [`LOCAL`] if only this node has the piece so far.
    pub pieces: Vec<PieceId>,
    /// The content of those local pieces, by their index. The committing transaction stores the ones that it needs.
    pub last: BTreeMap<usize, Piece>,
    /// Large content is sent to a quorum of the Raft voters as *blocks*, outside the log. This number identifies the
    /// set of voters at that time. It is `None` if no block was sent.
    pub voters_number: Option<i64>,
}

impl Upload {
    /// Fails if the voters have changed since the blocks were sent, because a quorum of the new ones may lack them.
    fn check_voters(&self, tables: &Tables<'_>) -> Result<()> {
        self.voters_number.map_or(Ok(()), |number| tables.voters().check(number))
    }

    /// Returns the size of the pieces that the committing transaction has to store.
    pub fn bytes(&self) -> u64 {
        self.last.values().map(|piece| piece.bytes().len() as u64).sum()
    }

    /// Returns the id of one piece, and first stores the piece if it is local. A piece beyond the end is a hole.
    fn store_piece(&self, tables: &Tables<'_>, index: usize) -> Result<PieceId> {
        match self.last.get(&index) {
            Some(piece) => tables.pieces().store(piece),
            None => Ok(self.pieces.get(index).copied().filter(|id| *id != LOCAL).unwrap_or(HOLE)),
        }
    }

    /// Stores all local pieces, and returns the ids of the whole content.
    pub fn store(&self, tables: &Tables<'_>) -> Result<Vec<PieceId>> {
        self.check_voters(tables)?;
        (0..self.pieces.len()).map(|index| self.store_piece(tables, index)).collect()
    }

    /// Returns the bytes of one piece, padded with zeros to the full size.
    fn read_piece(&self, tables: &Tables<'_>, index: usize) -> Result<Vec<u8>> {
        match self.last.get(&index) {
            Some(piece) => Ok(padded(piece.bytes().to_vec())),
            // The piece is not local, so `store_piece` only looks up its id.
            None => tables.pieces().read(self.store_piece(tables, index)?).map(padded),
        }
    }
}

fn padded(mut piece: Vec<u8>) -> Vec<u8> {
    piece.resize(PIECE_BYTES as usize, 0);
    piece
}

/// How a draft differs from the version that it began with.
#[derive(Clone, Default)]
pub struct Difference {
    /// The pieces of that version. `None` means that they were forgotten in a restart of the daemon.
    pub base: Option<Vec<PieceId>>,
    /// Copies of some of those pieces by their index, for the case that the cluster has deleted them since.
    pub base_copies: BTreeMap<usize, Arc<[u8]>>,
    /// The written ranges, sorted and disjoint.
    pub written: Vec<Range<u64>>,
    /// The smallest size to which the file was truncated, if it was. From there on the draft replaces everything,
    /// including the end of the file.
    pub cut: Option<u64>,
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

impl Difference {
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
        let id_in = |pieces: &[PieceId], index: usize| pieces.get(index).copied().unwrap_or(HOLE);
        // Begin with their pieces, and replace each one that the draft has changed.
        let mut merged = Merged { pieces: theirs.to_vec(), size, overlap: Overlap::None };
        merged.pieces.resize(size.div_ceil(PIECE_BYTES) as usize, HOLE);
        // This includes their pieces beyond a truncation, which are dropped, but may have a conflict.
        for (index, ranges) in self.changed_ranges_by_piece(size.max(their_size)) {
            let their_id = id_in(theirs, index);
            let base_id = self.base.as_ref().map(|base| id_in(base, index));
            let is_overwritten = ranges.iter().any(|range| range.len() == PIECE_BYTES as usize);
            // The same id normally means the same bytes. But a node of release 0.3 or earlier appends to the last piece
            // without changing its id. `base_len` is how much of the base lies in this piece or after it.
            let base_len = self.base_size.saturating_sub(index as u64 * PIECE_BYTES);
            let may_have_grown = base_len < PIECE_BYTES && their_size > self.base_size;
            let is_unchanged = base_id == Some(their_id) && (their_id == HOLE || !may_have_grown);
            // Our piece can be used as it is if theirs is unchanged, or if the draft has overwritten all of it. In the
            // second case, the bytes are compared only to find a conflict, which is needless once one is known.
            let needs_comparison =
                !is_unchanged && (!is_overwritten || merged.overlap != Overlap::Different);
            let mut mixed_id = None;
            if needs_comparison {
                let ours = upload.read_piece(tables, index)?;
                let mut mixed = padded(tables.pieces().read(their_id)?);
                let base = self.read_base_piece(tables, index, base_id, base_len)?;
                let overlap = copy_ranges(ranges, &ours, &base, &mut mixed);
                merged.overlap = merged.overlap.max(overlap);
                if !is_overwritten && index < merged.pieces.len() {
                    // The last piece ends with the file.
                    mixed.truncate((size - index as u64 * PIECE_BYTES) as usize);
                    mixed_id = Some(tables.pieces().store(&Piece::new(mixed))?);
                }
            }
            if let Some(merged_id) = merged.pieces.get_mut(index) {
                *merged_id = match mixed_id {
                    Some(id) => id,
                    None => upload.store_piece(tables, index)?,
                };
            }
        }
        Ok(merged)
    }

    /// Returns the size that their version has after the draft's truncations and writes.
    fn merged_size(&self, their_size: u64) -> u64 {
        let written_end = self.written.last().map_or(0, |range| range.end);
        match self.cut {
            Some(_) => self.size,
            // The draft has extended the file, perhaps without writing.
            None if self.size > self.base_size => their_size.max(self.size),
            None => their_size.max(written_end),
        }
    }

    /// Returns the first `len` bytes of a piece of the base, padded with zeros to the full size.
    ///
    /// If the piece is unknown or deleted, and the draft has no copy of it, the result is all zeros. Every byte of
    /// theirs that is not zero then counts as their change.
    fn read_base_piece(
        &self,
        tables: &Tables<'_>,
        index: usize,
        id: Option<PieceId>,
        len: u64,
    ) -> Result<Vec<u8>> {
        let mut base = match id.map(|id| tables.pieces().read(id)) {
            None | Some(Err(FileError::PieceGone)) => {
                self.base_copies.get(&index).map_or_default(|copy| copy.to_vec())
            }
            Some(piece) => piece?,
        };
        base.truncate(len.min(PIECE_BYTES) as usize);
        Ok(padded(base))
    }

    /// Returns the ranges that the draft has changed, by the index of their piece and relative to its start. A
    /// truncation counts as a change of everything from `cut` up to the end of the piece in which `end` lies.
    fn changed_ranges_by_piece(&self, end: u64) -> BTreeMap<usize, Vec<Range<usize>>> {
        let after_cut = self.cut.map(|cut| cut..end.next_multiple_of(PIECE_BYTES));
        let before_cut =
            |range: &Range<u64>| range.start..range.end.min(self.cut.unwrap_or(u64::MAX));
        let mut pieces = BTreeMap::<_, Vec<_>>::new();
        for range in
            self.written.iter().map(before_cut).chain(after_cut).filter(|range| !range.is_empty())
        {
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

    /// A program cuts the file, perhaps, and then writes one range.
    type Edit = (Option<usize>, usize, usize);

    fn edited(mut file: Vec<u8>, (cut, start, len): Edit, byte: u8) -> Vec<u8> {
        file.truncate(cut.unwrap_or(usize::MAX));
        file.resize(file.len().max(start + len), 0);
        file[start..start + len].fill(byte);
        file
    }

    fn upload(file: &[u8]) -> Upload {
        let last: BTreeMap<_, _> = file
            .chunks(PIECE_BYTES as usize)
            .map(|bytes| Piece::new(bytes.to_vec()))
            .enumerate()
            .collect();
        Upload { pieces: vec![LOCAL; last.len()], last, voters_number: None }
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
                Difference { base, written, base_size: 3, size, ..Difference::default() };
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
            let difference = Difference {
                base: Some(upload(&base).store(&tables).unwrap()),
                base_copies: BTreeMap::new(),
                written: vec![written],
                cut: ours.0.map(|cut| cut as u64),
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
