//! How far this node has got with fetching *blocks*, the immutable files that hold the content of large files.

use std::collections::{BTreeMap, BTreeSet};

use litefs_py_base::Position;
use litefs_py_blocks::{Absence, BlockId};

/// The fetcher's cursor, and the blocks that it has not been able to fetch.
#[derive(Default)]
pub struct FetchProgress {
    /// This node has all blocks up to this publication number, except for those in `failed`.
    pub cursor: i64,
    /// The blocks that could not be fetched or repaired.
    pub failed: BTreeSet<BlockId>,
    /// The failed blocks that no node and no backup has provided, each with the reason.
    pub absent: BTreeMap<BlockId, Absence>,
    /// The paths of the files that use the absent blocks.
    pub unreadable_files: BTreeSet<String>,
    /// The position of the tree at the last round, if that round left nothing to do. Rounds are skipped until it
    /// changes.
    pub complete_at: Option<Position>,
}

impl FetchProgress {
    /// Takes a block off the lists of failures, because it has arrived or is not needed any more.
    pub fn forget(&mut self, block: BlockId) {
        self.failed.remove(&block);
        self.absent.remove(&block);
    }

    /// Notes a failed fetch. `absence` is `None` if it had a local cause, such as this node's disk.
    pub fn note_failure(&mut self, block: BlockId, absence: Option<Absence>) {
        self.forget(block);
        self.failed.insert(block);
        self.absent.extend(absence.map(|absence| (block, absence)));
        self.complete_at = None;
    }

    /// Returns the cursor that other nodes are told. It is 0 while this node lacks a block that another node may have.
    pub fn advertised_cursor(&self) -> i64 {
        if self.lacks_blocks_of_others() { 0 } else { self.cursor }
    }

    /// Whether another node may have a block that this one has failed to get.
    fn lacks_blocks_of_others(&self) -> bool {
        self.failed.iter().any(|id| match self.absent.get(id) {
            None | Some(Absence::Unreachable) => true,
            // The other nodes lack it too.
            Some(Absence::Lost | Absence::BackupFails) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_block_that_no_node_has_leaves_this_node_complete() {
        let mut progress = FetchProgress::default();
        let lacks_after = |absence| {
            progress.note_failure(7, absence);
            progress.lacks_blocks_of_others()
        };
        let absences = [Some(Absence::Unreachable), Some(Absence::Lost), None];
        assert_eq!(absences.map(lacks_after), [true, false, true]);
        progress.forget(7);
        assert!(!progress.lacks_blocks_of_others());
    }
}
