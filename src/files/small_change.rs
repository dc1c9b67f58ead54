//! Describes a small change of a file compactly, so that it can be committed in one step, without an upload.
//!
//! A *draft* holds the writes to an open file that only this node has. Its content is a list of *pieces* of 64 KiB.
//! When it is committed, [`crate::publish`] first tries to make a [`SmallChange`] of it: the pieces that differ from
//! the opened version, each either whole or as a *patch*, its differences from the old piece. That fits into one
//! [record](crate::records) or one transaction. Larger changes are uploaded as *blocks* of 4 MiB instead.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::error::Result;
use super::open::{Draft, LOCAL};
use super::tables::{
    HOLE, NewPiece, PIECE_BYTES, Patch, PieceId, Tables, can_be_patched, differences, patch_id,
};
use super::tree::Tree;

/// A small change has at most this many changed pieces.
const PIECES_MAX: usize = 256;
/// A change of more pieces than fit into this size must be sparse, because blocks suit whole pieces better.
const WHOLE_BYTES_MAX: usize = 256 << 10;
/// A small change has at most this many bytes in all.
const BYTES_MAX: usize = 1 << 20;

/// A smaller piece is stored whole, because a patch would save little.
const PATCHED_BYTES_MIN: usize = 512;

/// The new content of one piece.
enum ChangedPiece {
    Hole,
    Whole(Bytes),
    Patch(Patch),
}

/// The pieces in which a draft differs from the version that it began with, each with its index.
pub struct SmallChange(Vec<(usize, ChangedPiece)>);

/// Whether programs have written so little of the pieces that they have touched, at most a quarter, that patches suit
/// the draft better than blocks.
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
    /// Compares a draft with the version that it began with. Returns `None` if the change is too large, if that version
    /// is unknown, or if a part of the draft was uploaded already.
    pub fn from_draft(tree: &Tree, draft: &mut Draft) -> Result<Option<Self>> {
        let Some(base) = &draft.base else { return Ok(None) };
        if !draft.sent.is_empty() {
            return Ok(None);
        }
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
                ChangedPiece::new(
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

    /// Allocates an id for each changed piece, puts it into `pieces`, and returns the changed pieces with their
    /// indices.
    ///
    /// `pieces` are the file's present ids in the transaction. They can differ from those that the draft began with,
    /// because the leader may have moved the same content into blocks.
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
    /// Returns `bytes` as a patch on the piece `base` if that saves more than half, and otherwise whole.
    fn new(tree: &Tree, base: PieceId, bytes: Vec<u8>) -> Self {
        let may_patch = bytes.len() >= PATCHED_BYTES_MIN;
        // If the base cannot be read, the piece is stored whole.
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
