//! Gives the backup the *blocks*, the immutable files with the content of large files.
//!
//! The *tree*, the internal database of the ordinary files, names the blocks. The backup uploads the blocks of a tree
//! before that tree. But a block is deleted when it has been unused for the *expiry time*, so a file could be removed
//! during a long upload, and the stored tree would name a block that never arrives. Two things prevent that in turn:
//!
//! 1. The backup's read transaction of the tree *holds* all its blocks, but only for the expiry time.
//! 2. The list of the blocks then *pins* each of them on this node, for as long as the list lives.

use std::time::Duration;

use super::{BackupCluster, tree_is_busy};
use litefs_py_backup::{BackupError, BlockList};
use litefs_py_base::clock::since_boot;
use litefs_py_blocks::{Block, Content};
use litefs_py_files::BlockRows;

impl BackupCluster {
    /// Lists the tree's blocks, and pins them. Returns `None` if the tree does not exist yet.
    ///
    /// Each block gets a rising number when a file first uses it. With `after_number`, only the blocks with higher
    /// numbers are listed. `read_at` is the time since boot at which the backup read the tree that it is uploading.
    pub(super) fn list_and_pin_blocks(
        &self,
        after_number: Option<i64>,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        let files = self.file_service()?;
        let rows = files.retention.block_rows(after_number).map_err(|_| tree_is_busy())?;
        let Some(BlockRows { blocks, last_allocated_id: last_number }) = rows else {
            return Ok(None);
        };
        let pin = self.context.blocks.pin(blocks.iter().map(|(_, block)| block.id).collect());
        // The list comes from the present tree, which is newer than the one being uploaded. It still has all blocks of
        // that older tree, because the backup's read transaction holds them. But a hold lasts only for the expiry time,
        // so the backup has to start again once half of that has passed.
        if since_boot().saturating_sub(read_at) > files.retention.expiry() / 2 {
            return Err(tree_is_busy());
        }
        Ok(Some(BlockList { blocks, last_number, pin }))
    }

    /// Reads a block, from another node if necessary. Returns `None` if the block is lost, and the backup has to skip
    /// it.
    pub(super) fn fetch_block(&self, block: &Block) -> Result<Option<Content>, BackupError> {
        let files = self.file_service()?;
        match files.fetcher.fetch_now(block) {
            // The block expired before this node fetched it. The next attempt begins with a newer tree.
            Err(_) if !files.retention.has_block(block.id).unwrap_or(false) => Err(tree_is_busy()),
            // No node provides the block. Skip it, or it would keep all later files out of the backup. A leader without
            // a quorum fails instead, because it may only be cut off, and its successor may get the block.
            Err(error)
                if error.absence().is_some()
                    && self.context.databases.shared().has_recent_quorum() =>
            {
                Ok(None)
            }
            fetched => Ok(Some(fetched?)),
        }
    }
}
