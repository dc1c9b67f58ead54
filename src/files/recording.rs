//! What a draft has changed, if it differs little from its version. A [record](crate::records) or a transaction can hold that.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::Result;
use super::open::{Draft, LOCAL};
use super::tables::{
    HOLE, NewPiece, PIECE_BYTES, Patch, PieceId, Tables, can_be_patched, differences, patch_id,
};
use super::tree::Tree;

/// A record has at most this many changed pieces. It has at most this much of whole pieces, because blocks suit those
/// better, and this much in all.
const PIECES_MAX: usize = 256;
const WHOLE_BYTES_MAX: usize = 256 << 10;
const BYTES_MAX: usize = 1 << 20;

/// A smaller piece is stored whole, because a patch would save little.
const PATCHED_BYTES_MIN: usize = 512;

enum ChangedPiece {
    Hole,
    Whole(Bytes),
    Patch(Patch),
}

/// The pieces in which a draft differs from the version that it began with, each with its index.
pub struct SmallChange(Vec<(usize, ChangedPiece)>);

/// Whether programs have written so little of the pieces which they have touched that patches suit it better than blocks.
pub fn is_sparse(draft: &mut Draft) -> bool {
    let copied = draft.pieces.iter().filter(|id| **id == LOCAL).count();
    let touched = copied + draft.overwrites.indices().len();
    let written =
        draft.written().map(|all| all.iter().map(|range| range.end - range.start).sum::<u64>());
    touched <= PIECES_MAX
        && written.is_ok_and(|bytes| {
            bytes <= BYTES_MAX as u64 && bytes * 4 <= touched as u64 * PIECE_BYTES
        })
}

impl SmallChange {
    /// Returns `None` if the change is too large for a record.
    pub fn of(tree: &Tree, draft: &mut Draft) -> Result<Option<Self>> {
        let Some(base) = draft.base.as_ref().filter(|_| draft.sent.is_empty()) else {
            return Ok(None);
        };
        let base_at = |index: usize| base.get(index).copied().unwrap_or(HOLE);
        let replaced = differences(base, &draft.pieces).filter(|index| *index < draft.pieces.len());
        let differing: BTreeMap<_, _> = replaced
            .take(PIECES_MAX + 1)
            .chain(draft.overwrites.indices())
            .map(|index| (index, base_at(index)))
            .collect();
        let may_be_whole = differing.len() * PIECE_BYTES as usize <= WHOLE_BYTES_MAX;
        if differing.len() > PIECES_MAX || !(may_be_whole || is_sparse(draft)) {
            return Ok(None);
        }
        let mut change = Self(Vec::new());
        for (index, base) in differing {
            let piece = if draft.pieces[index] == HOLE {
                ChangedPiece::Hole
            } else {
                ChangedPiece::of(
                    tree,
                    base,
                    draft.read(tree, index as u64 * PIECE_BYTES, PIECE_BYTES)?,
                )
            };
            change.0.push((index, piece));
        }
        let is_small = may_be_whole || change.bytes() <= BYTES_MAX;
        Ok(is_small.then_some(change))
    }

    pub fn bytes(&self) -> usize {
        let bytes = |(_, piece): &(usize, ChangedPiece)| match piece {
            ChangedPiece::Hole => 0,
            ChangedPiece::Whole(bytes) => bytes.len(),
            ChangedPiece::Patch(patch) => patch.bytes(),
        };
        self.0.iter().map(bytes).sum()
    }

    pub fn has_patches(&self) -> bool {
        self.0.iter().any(|(_, piece)| matches!(piece, ChangedPiece::Patch(_)))
    }

    /// Gives each piece its id, and puts that among `pieces`. Those are the ones that the tree has now, and they may have been
    /// packed since the draft began.
    pub fn with_ids(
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
                    *id = tables.pieces().id_for(bytes)?;
                    NewPiece::Whole { id: *id, bytes: bytes.clone() }
                }
                ChangedPiece::Patch(patch) => {
                    *id = patch_id(tables.next_number()?, *id, patch.bytes());
                    NewPiece::Patch { id: *id, patch: patch.clone() }
                }
            };
            Ok((*index, piece))
        };
        self.0.iter().map(with_id).collect()
    }
}

impl ChangedPiece {
    fn of(tree: &Tree, base: PieceId, bytes: Vec<u8>) -> Self {
        let may_patch = bytes.len() >= PATCHED_BYTES_MIN;
        // A base that cannot be read is not needed.
        let old = may_patch.then(|| tree.read(|tables| tables.pieces().read(base)).ok()).flatten();
        match old.map(|old| Patch::between(&old, &bytes)) {
            Some(patch)
                if patch.bytes() * 2 < bytes.len() && can_be_patched(base, patch.bytes()) =>
            {
                Self::Patch(patch)
            }
            _ => Self::Whole(bytes.into()),
        }
    }
}
