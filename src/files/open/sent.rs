//! Tracks which parts of a draft (a file's unpublished writes) were uploaded ahead of its commit, and which are on
//! their way. [`crate::sending`] uploads each *range* of 4 MiB as one block, and smaller changes as pieces of 64 KiB.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::task::JoinHandle;

use crate::error::Result;
use crate::tables::{HOLE, PieceId, RANGE_PIECES, block_of, in_block, pieces_of_range};
use litefs_py_blocks::BlockId;

/// A block that a quorum has synced.
#[derive(Debug, Clone, Copy)]
pub struct SentBlock {
    pub id: BlockId,
    /// Identifies the set of voters that this quorum belongs to. It keeps a block that new voters may lack from
    /// being published.
    pub voter_set_id: i64,
}

/// A range that is being sent as a block.
pub struct BlockInFlight {
    pub range: usize,
    /// A bit for each piece that the block does not have as the draft has it now.
    pub outdated: u64,
    /// It began while the program was still writing.
    pub is_early: bool,
    pub task: JoinHandle<Result<SentBlock>>,
}

/// The progress of a draft's upload.
#[derive(Default)]
pub struct SentParts {
    /// The ids under which the cluster has these pieces, by their index.
    pub pieces: BTreeMap<usize, PieceId>,
    /// The lowest `voter_set_id` among the blocks that were sent.
    pub voter_set_id: Option<i64>,
    /// The oldest one comes first.
    pub sending: VecDeque<BlockInFlight>,
    /// The ranges whose last byte was written just now.
    pub filled: Vec<usize>,
    /// How much was changed since it was last sent.
    pub unsent_bytes: u64,
}

impl SentParts {
    pub fn has_not_begun(&self) -> bool {
        self.pieces.is_empty() && self.sending.is_empty()
    }

    /// Forgets the upload of a piece that is about to change. Returns whether it was sent, or is being sent.
    pub fn forget(&mut self, index: usize) -> bool {
        let mut was_sent = self.pieces.remove(&index).is_some();
        let bit = 1 << (index % RANGE_PIECES);
        for sending in self.sending.iter_mut().filter(|one| one.range == index / RANGE_PIECES) {
            was_sent |= sending.outdated & bit == 0;
            sending.outdated |= bit;
        }
        was_sent
    }

    /// Forgets the uploads from the piece `first` on, because the file is truncated there.
    pub fn forget_from(&mut self, first: usize) {
        self.pieces.split_off(&first);
        for sending in &mut self.sending {
            let kept = pieces_of_range(sending.range, first).len() as u32;
            sending.outdated |= u64::MAX.checked_shl(kept).unwrap_or(0);
        }
    }

    pub fn is_sending(&self, range: usize) -> bool {
        self.sending.iter().any(|one| one.range == range)
    }

    /// Notes that a quorum has the block of a range. `pieces` are those of the draft, whose holes stay holes.
    pub fn add_block(&mut self, sending: &BlockInFlight, block: SentBlock, pieces: &[PieceId]) {
        for (within, index) in pieces_of_range(sending.range, pieces.len()).enumerate() {
            if sending.outdated & 1 << within == 0 && pieces[index] != HOLE {
                self.pieces.insert(index, in_block(block.id, within));
            }
        }
        self.voter_set_id =
            Some(self.voter_set_id.map_or(block.voter_set_id, |n| n.min(block.voter_set_id)));
    }

    pub fn blocks(&self) -> BTreeSet<BlockId> {
        self.pieces.values().filter_map(|piece| Some(block_of(*piece)?.0)).collect()
    }
}
