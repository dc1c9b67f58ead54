//! Which blocks this node has got, and why it lacks others.

use std::collections::{BTreeMap, BTreeSet};

use litefs_py_base::Position;
use litefs_py_blocks::{Absence, BlockId};

/// How far this node has got with fetching blocks.
#[derive(Default)]
pub struct Fetched {
    /// This node has had all blocks that were published up to this number, except for those below.
    pub cursor: i64,
    /// The blocks that could not be fetched or repaired.
    pub failed: BTreeSet<BlockId>,
    /// Those among them that nobody has provided.
    pub absent: BTreeMap<BlockId, Absence>,
    /// The paths of the files that use those.
    pub unreadable_files: BTreeSet<String>,
    /// The position of the tree at the last round that left nothing to do.
    pub settled: Option<Position>,
}

impl Fetched {
    pub fn forget(&mut self, block: BlockId) {
        self.failed.remove(&block);
        self.absent.remove(&block);
    }

    /// Without an absence, the block has failed for another reason, such as this node's disk.
    pub fn note_failure(&mut self, block: BlockId, absence: Option<Absence>) {
        self.forget(block);
        self.failed.insert(block);
        self.absent.extend(absence.map(|absence| (block, absence)));
        self.settled = None;
    }

    /// Whether another node may have a block that this one has failed to get.
    pub fn lacks_blocks_of_others(&self) -> bool {
        let is_elsewhere = |id| self.absent.get(id).is_none_or(|why| *why == Absence::Unreachable);
        self.failed.iter().any(is_elsewhere)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_block_that_no_node_has_leaves_this_node_complete() {
        let mut fetched = Fetched::default();
        let lacks_after = |absence| {
            fetched.note_failure(7, absence);
            fetched.lacks_blocks_of_others()
        };
        let absences = [Some(Absence::Unreachable), Some(Absence::Lost), None];
        assert_eq!(absences.map(lacks_after), [true, false, true]);
        fetched.forget(7);
        assert!(!fetched.lacks_blocks_of_others());
    }
}
