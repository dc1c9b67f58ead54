//! Describes a small change of a file compactly, so that it can be committed in one step, without an upload.
//!
//! A *draft* holds the writes to an open file that only this node has. Its content is a list of *pieces* of 64 KiB, and
//! it begins with those of the opened version, its *base*. When it is committed, [`crate::publish`] first tries to make
//! a [`SmallChange`] of it: the pieces that differ from the base, each either whole or as a *patch*, its differences
//! from the old piece. That fits into one entry of the Raft log. Larger changes are uploaded as *blocks* of 4 MiB.
//!
//! A change is small if it has only a few pieces, or if it is *scattered*: many pieces, with few written bytes in each.
//!
//! The draft stores a write in one of two ways, so a search for the changed pieces has to look in two places:
//!
//! - It copies the whole piece to this node's disk. The piece's id in `draft.pieces` is then [`LOCAL`].
//! - It keeps only the written bytes, in `draft.overwrites`. The piece then keeps its old id.
//!
//! An *overwrite* is thus how the draft holds written bytes locally, while a patch is what is committed.
//! [`SmallChange::from_draft`] builds the change. [`SmallChange::assign_ids`] runs later, in the transaction that
//! commits it to the *tree*, the replicated SQLite database of all ordinary files.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::Result;
use super::open::{Draft, LOCAL};
use super::tables::{
    HOLE, NewPiece, PIECE_BYTES, Patch, PieceId, Tables, can_be_patched, differences, patch_id,
};
use super::tree::Tree;

/// A change of up to this many pieces is always small. A larger one must be scattered.
const ALWAYS_SMALL_PIECES: usize = 4;
/// A scattered change has at most this many pieces, and at most this many bytes in all.
const SCATTERED_PIECES_MAX: usize = 256;
const SCATTERED_BYTES_MAX: usize = 1 << 20;

/// A smaller piece is stored whole, because a patch would save little.
const PATCHED_BYTES_MIN: usize = 512;

/// The new content of one piece.
enum ChangedPiece {
    /// The piece is a hole of a sparse file, for which nothing is stored. Its id is [`HOLE`].
    Hole,
    Whole(Bytes),
    Patch(Patch),
}

/// The pieces in which a draft differs from the version that it began with, each with its index.
pub struct SmallChange(Vec<(usize, ChangedPiece)>);

/// Whether the draft is scattered: programs have written at most a quarter of the bytes of the pieces that they have
/// touched, and stay within the limits above. Patches then suit it better than blocks. If the written ranges cannot be
/// read, the result is false, because blocks suit any change.
pub fn has_scattered_writes(draft: &mut Draft) -> bool {
    let copied_pieces = draft.pieces.iter().filter(|id| **id == LOCAL).count();
    let touched_pieces = copied_pieces + draft.overwrites.indices().len();
    let Ok(written) = draft.written() else { return false };
    let written_bytes: u64 = written.iter().map(|range| range.end - range.start).sum();
    touched_pieces <= SCATTERED_PIECES_MAX
        && written_bytes <= SCATTERED_BYTES_MAX as u64
        && written_bytes * 4 <= touched_pieces as u64 * PIECE_BYTES
}

impl SmallChange {
    /// Compares a draft with the version that it began with. Returns `None` if the change is too large, if that version
    /// is unknown, or if a part of the draft was uploaded already.
    pub fn from_draft(tree: &Tree, draft: &mut Draft) -> Result<Option<Self>> {
        let Some(base) = &draft.base else { return Ok(None) };
        let has_begun_upload = !draft.sent.has_not_begun();
        if has_begun_upload {
            return Ok(None);
        }
        // Map the index of each changed piece to its id in the base. Comparing ids finds the replaced pieces, but not
        // those with overwrites, which are added. The comparison stops one piece beyond the limit, which is enough
        // to know that the change is too large.
        let base_at = |index: usize| base.get(index).copied().unwrap_or(HOLE);
        let replaced = differences(base, &draft.pieces).filter(|index| *index < draft.pieces.len());
        let changed: BTreeMap<_, _> = replaced
            .take(SCATTERED_PIECES_MAX + 1)
            .chain(draft.overwrites.indices())
            .map(|index| (index, base_at(index)))
            .collect();
        let has_few_pieces = changed.len() <= ALWAYS_SMALL_PIECES;
        if changed.len() > SCATTERED_PIECES_MAX || !(has_few_pieces || has_scattered_writes(draft))
        {
            return Ok(None);
        }
        let mut change = Self(Vec::new());
        for (index, base_id) in changed {
            let piece = if draft.pieces[index] == HOLE {
                ChangedPiece::Hole
            } else {
                let bytes = draft.read(tree, index as u64 * PIECE_BYTES, PIECE_BYTES)?;
                ChangedPiece::new(tree, base_id, bytes)
            };
            change.0.push((index, piece));
        }
        // A scattered change can still turn out too large, if many of its pieces could not become patches.
        let is_small = has_few_pieces || change.bytes() <= SCATTERED_BYTES_MAX;
        Ok(is_small.then_some(change))
    }

    pub fn bytes(&self) -> usize {
        let bytes = |(_, piece): &(usize, ChangedPiece)| match piece {
            ChangedPiece::Hole => 0,
            ChangedPiece::Whole(bytes) => bytes.len(),
            ChangedPiece::Patch(patch) => patch.changed_len(),
        };
        self.0.iter().map(bytes).sum()
    }

    pub fn has_patches(&self) -> bool {
        self.0.iter().any(|(_, piece)| matches!(piece, ChangedPiece::Patch(_)))
    }

    /// Allocates an id for each changed piece, puts it into `pieces`, and returns the changed pieces with their
    /// indices.
    ///
    /// `pieces` are the file's present ids in the transaction. They can differ from those that the draft began with,
    /// because a background job may have moved the same content into blocks, which gives it other ids.
    pub fn assign_ids(
        &self,
        tables: &Tables<'_>,
        pieces: &mut [PieceId],
    ) -> Result<Vec<(usize, NewPiece)>> {
        let with_id = |(index, piece): &(usize, ChangedPiece)| {
            let id = &mut pieces[*index];
            let piece = match piece {
                ChangedPiece::Hole => {
                    *id = HOLE;
                    NewPiece::Hole
                }
                ChangedPiece::Whole(bytes) => {
                    *id = tables.pieces().find_or_allocate_id(bytes)?;
                    NewPiece::Whole { id: *id, bytes: bytes.clone() }
                }
                ChangedPiece::Patch(patch) => {
                    // The id of a patch also describes the piece that it applies to, so it is made from the present id.
                    *id = patch_id(tables.next_number()?, *id, patch.changed_len());
                    NewPiece::Patch { id: *id, patch: patch.clone() }
                }
            };
            Ok((*index, piece))
        };
        self.0.iter().map(with_id).collect()
    }
}

impl ChangedPiece {
    /// Returns `bytes` as a patch on the piece `base` if that saves more than half, and otherwise whole. It is also
    /// whole if `base` consists of so many patches already that reading it would become slow.
    fn new(tree: &Tree, base: PieceId, bytes: Vec<u8>) -> Self {
        // If the base cannot be read, the piece is stored whole.
        if bytes.len() >= PATCHED_BYTES_MIN
            && let Ok(old) = tree.read(|tables| tables.pieces().read(base))
        {
            let patch = Patch::between(&old, &bytes);
            if patch.changed_len() * 2 < bytes.len() && can_be_patched(base, patch.changed_len()) {
                return Self::Patch(patch);
            }
        }
        Self::Whole(bytes.into())
    }
}
