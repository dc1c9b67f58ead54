//! How a file's content is addressed: the meaning of a [`PieceId`], and the stored form of a file's list of them.
//!
//! A file consists of *ranges* of 4 MiB, and a range of 64 *pieces* of 64 KiB. The id of a piece says where it is:
//!
//! | Id | The piece is |
//! |---|---|
//! | 0 | A hole, which reads as zeros |
//! | Below 2^61 | A row of the *tree*, the replicated SQLite database of all ordinary files |
//! | With bit 61 | A *patch*: a row of the tree with the differences from another piece, its *base* |
//! | With bit 62 | A part of a *block*, an immutable file beside the tree that holds one range |
//!
//! The base of a patch may be a patch too, which makes a *chain*. The bits of the last two kinds of id are:
//!
//! ```text
//! patch:            bit 61 | unique number (from bit 7) | BASE_IS_BLOCK_OR_HOLE (bit 6) | weight (bits 0 to 5)
//! piece of a block: bit 62 | id of the block (from bit 6)                          | index  (bits 0 to 5)
//! ```
//!
//! The ids carry so much because two frequent decisions should need no query: whether a piece can take another patch
//! ([`can_be_patched`]), and whether a range should be rewritten as a new block ([`is_loose`]).

use std::ops::Range;

use litefs_py_blocks::{BLOCK_BYTES, BlockId, PIECE_BYTES};

/// A row of the table `pieces`, a [`HOLE`], or a piece of a block ([`in_block`]). A row may be a patch ([`patch_id`]).
pub type PieceId = i64;

/// A piece of zeros, which is not stored.
pub const HOLE: PieceId = 0;

/// A file consists of *ranges* of this many pieces. A block has the content of one range.
pub const RANGE_PIECES: usize = (BLOCK_BYTES / PIECE_BYTES) as usize;

/// The bit that marks a piece of a block.
const IN_BLOCK: PieceId = 1 << 62;
const INDEX_BITS: u32 = RANGE_PIECES.ilog2();

/// Returns the id of the piece with this index in a block.
pub fn in_block(block: BlockId, index: usize) -> PieceId {
    IN_BLOCK | block << INDEX_BITS | index.cast_signed() as i64
}

/// Returns the block that has this piece, and the piece's index in it. `None` means that the piece is in no block.
pub fn block_of(piece: PieceId) -> Option<(BlockId, usize)> {
    (piece >= IN_BLOCK)
        .then(|| ((piece - IN_BLOCK) >> INDEX_BITS, piece.cast_unsigned() as usize % RANGE_PIECES))
}

/// Returns the id that stands for the row in which a piece's uses are counted. All pieces of a block share one row. Any
/// other piece has its own.
pub fn row_id_of_piece(piece: PieceId) -> PieceId {
    block_of(piece).map_or(piece, |(block, _)| row_id_of_block(block))
}

/// Returns the id that stands for the row of a block, which is that of its first piece.
pub fn row_id_of_block(block: BlockId) -> PieceId {
    in_block(block, 0)
}

/// The bit that marks a patch.
const PATCH: PieceId = 1 << 61;

/// The bit in the id of a patch which says that its chain begins with a hole or a piece of a block. The tree then
/// stores only the patches, and no whole piece.
const BASE_IS_BLOCK_OR_HOLE: PieceId = 1 << WEIGHT_BITS;

/// Where the unique number in the id of a patch begins.
const PATCH_NUMBER_SHIFT: u32 = WEIGHT_BITS + 1;

/// The lowest 6 bits of a patch's id are its *weight*: the size of the whole chain of patches down to the unpatched
/// piece, in these units. Each patch adds at least one.
const WEIGHT_BYTES: usize = 2048;
const WEIGHT_BITS: u32 = 6;
const WEIGHT_MAX: i64 = (1 << WEIGHT_BITS) - 1;

pub fn is_patch(piece: PieceId) -> bool {
    (PATCH..IN_BLOCK).contains(&piece)
}

fn weight_of(piece: PieceId) -> i64 {
    if is_patch(piece) { piece & WEIGHT_MAX } else { 0 }
}

/// Returns the weight of a new patch of this size on `base`.
fn weight_with(base: PieceId, bytes: usize) -> i64 {
    weight_of(base) + bytes.div_ceil(WEIGHT_BYTES).max(1).cast_signed() as i64
}

/// Whether a further patch of this size keeps the piece quick to read.
pub fn can_be_patched(base: PieceId, bytes: usize) -> bool {
    weight_with(base, bytes) <= WEIGHT_MAX
}

fn is_patch_on_block_or_hole(piece: PieceId) -> bool {
    is_patch(piece) && piece & BASE_IS_BLOCK_OR_HOLE != 0
}

/// Returns the id of a new patch of this size on `base`. `number` must be unique.
pub fn patch_id(number: i64, base: PieceId, bytes: usize) -> PieceId {
    let begins_with_block_or_hole =
        base == HOLE || block_of(base).is_some() || is_patch_on_block_or_hole(base);
    let base_bit = if begins_with_block_or_hole { BASE_IS_BLOCK_OR_HOLE } else { 0 };
    PATCH | number << PATCH_NUMBER_SHIFT | base_bit | weight_with(base, bytes).min(WEIGHT_MAX)
}

/// Returns the indices of the pieces in one range, of a file with `piece_count` pieces.
pub fn pieces_of_range(range_index: usize, piece_count: usize) -> Range<usize> {
    let start_of = |range_index: usize| (range_index * RANGE_PIECES).min(piece_count);
    start_of(range_index)..start_of(range_index + 1)
}

/// Returns the indices at which two versions have different pieces. The shorter one counts as padded with holes.
pub fn differences<'a>(
    one: &'a [PieceId],
    other: &'a [PieceId],
) -> impl Iterator<Item = usize> + 'a {
    let len = one.len().max(other.len());
    // Comparing whole ranges first is quicker for a large file with few changes.
    let ranges =
        (0..len.div_ceil(RANGE_PIECES)).map(move |range_index| pieces_of_range(range_index, len));
    ranges
        .filter(|indices| one.get(indices.clone()) != other.get(indices.clone()))
        .flatten()
        .filter(|index| one.get(*index).unwrap_or(&HOLE) != other.get(*index).unwrap_or(&HOLE))
}

/// Whether a range of `piece_count` pieces should become a new block, if `changed_count` of them have changed. That
/// needs more than one, and more than a quarter. So small files and small changes stay in the tree, and a block is
/// never more than four times as large as the change.
pub fn is_worth_a_block(changed_count: usize, piece_count: usize) -> bool {
    changed_count > 1 && changed_count * 4 > piece_count
}

/// Whether the range with these pieces is *loose*, so that it should be rewritten as one new block. That is so if:
///
/// - Its patches together are as large as the range, so the block is no larger than what it replaces.
/// - Enough pieces for [`is_worth_a_block`] lie outside its *main* block, the one that has most of its pieces.
pub fn is_loose(pieces: &[PieceId]) -> bool {
    has_too_many_patch_bytes(pieces)
        || is_worth_a_block(pieces_outside_main_block(pieces), pieces.len())
}

fn has_too_many_patch_bytes(pieces: &[PieceId]) -> bool {
    let patch_bytes = pieces
        .iter()
        .map(|piece| weight_of(*piece).cast_unsigned() as usize * WEIGHT_BYTES)
        .sum::<usize>();
    pieces.len() > 1 && patch_bytes >= pieces.len() * PIECE_BYTES as usize
}

fn pieces_outside_main_block(pieces: &[PieceId]) -> usize {
    let block_id = |piece: &PieceId| block_of(*piece).map(|(block, _)| block);
    // Holes take no room. A patch on a block or a hole takes little, and is left to `has_too_many_patch_bytes`. A patch
    // on a row counts, because the tree has that whole row.
    let counted =
        || pieces.iter().filter(|piece| **piece != HOLE && !is_patch_on_block_or_hole(**piece));
    // This is a shortcut for the common case that all lies in one block.
    let first_block = counted().next().and_then(block_id);
    if first_block.is_some() && counted().all(|piece| block_id(piece) == first_block) {
        return 0;
    }
    let blocks = || counted().filter_map(block_id);
    let pieces_in = |block| blocks().filter(|other| *other == block).count();
    let pieces_in_main_block = blocks().map(pieces_in).max().unwrap_or(0);
    counted().count() - pieces_in_main_block
}

/// Encodes numbers with 8 bytes each, big-endian.
pub fn to_bytes(numbers: &[i64]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
}

pub fn from_bytes(bytes: &[u8]) -> Vec<i64> {
    bytes.as_chunks().0.iter().map(|number| i64::from_be_bytes(*number)).collect()
}

/// Encodes a list of pieces for the column `content`, with run lengths. A negative number `-n` continues the id before
/// it `n` times: a hole with holes, and a piece of a block with the next pieces. So a range in one block takes 16
/// bytes: the id of its first piece, and -63.
pub fn encode(pieces: &[PieceId]) -> Vec<u8> {
    let mut numbers = Vec::new();
    let mut rest = pieces;
    while let Some((first, following)) = rest.split_first() {
        // Count the pieces after `first` that continue its run, by comparing each id with the next one.
        let run_len = step_of(*first).map_or(0, |step| {
            rest.iter().zip(following).take_while(|(id, next)| **next == **id + step).count()
        });
        numbers.push(*first);
        if run_len > 0 {
            numbers.push(-(run_len.cast_signed() as i64));
        }
        rest = &following[run_len..];
    }
    to_bytes(&numbers)
}

/// The reverse of [`encode`]. Runs are cut off at `pieces_max` pieces, so that a damaged length cannot use up the
/// memory.
pub fn decode(content: &[u8], pieces_max: usize) -> Vec<PieceId> {
    let mut pieces = Vec::new();
    for number in from_bytes(content) {
        if number >= 0 {
            pieces.push(number);
            continue;
        }
        let last = pieces.last().copied().unwrap_or(HOLE);
        let count = (number.unsigned_abs() as usize).min(pieces_max.saturating_sub(pieces.len()));
        let step = step_of(last).unwrap_or(0);
        pieces.extend((1..).take(count).map(|n: i64| last.saturating_add(n * step)));
    }
    pieces
}

/// Returns the difference between the ids in a run that begins with this piece, or `None` if no run can begin with it.
fn step_of(piece: PieceId) -> Option<i64> {
    if piece == HOLE { Some(0) } else { block_of(piece).map(|_| 1) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn whole(block: BlockId) -> Vec<PieceId> {
        (0..RANGE_PIECES).map(|index| in_block(block, index)).collect()
    }

    proptest! {
        #[test]
        fn pieces_are_decoded_as_they_were(changes in proptest::collection::vec((0..192_usize, 0..3_i64), 0..40)) {
            let mut pieces = [whole(7), whole(8), vec![HOLE; RANGE_PIECES]].concat();
            let most = 32 + 24 * changes.len();
            for (index, id) in changes {
                pieces[index] = id;
            }
            let unchanged = [whole(7), whole(8)].concat();
            let differ = |index: &usize| pieces[*index] != *unchanged.get(*index).unwrap_or(&HOLE);
            prop_assert!(differences(&unchanged, &pieces).eq((0..192).filter(differ)));
            let content = encode(&pieces);
            prop_assert!(content.len() <= most);
            prop_assert_eq!(decode(&content, 192), pieces);
        }
    }

    #[test]
    fn a_range_is_loose_when_more_than_a_quarter_lies_outside_its_block() {
        let with = |others: &[PieceId]| is_loose(&[others, &whole(7)[others.len()..]].concat());
        assert!(!with(&[]) && !with(&[5; 16]) && !with(&[HOLE; 40]));
        assert!(with(&[5; 17]) && with(&whole(9)[..17]));
        assert!(!is_loose(&[5]) && is_loose(&[5, 6]));
    }

    #[test]
    fn a_range_with_patches_is_loose_when_they_are_as_large_as_it_is() {
        let patched = |range: Vec<PieceId>, times| -> Vec<_> {
            let patch = |base| (0..times).fold(base, |base, number| patch_id(number, base, 4096));
            range.into_iter().map(patch).collect()
        };
        assert!(!is_loose(&patched(whole(7), 15)) && is_loose(&patched(whole(7), 16)));
        assert!(is_loose(&patched(vec![5, 6], 1)), "the tree has their bases");
        assert_eq!(
            [30, 31].map(|times| can_be_patched(patched(vec![5], times)[0], 4096)),
            [true, false]
        );
    }
}
