//! Tracks which *blocks*, the pieces of large files, the backup *target* has for one line of the *tree*.
//!
//! The tree is the database that stores the cluster's ordinary files, and a line is its full copy with the later
//! changes. A block gets a rising number when a file first uses it. An old format of the tree has no blocks.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::cluster::BlockList;
use crate::error::BackupError;
use crate::upload::blocks::{self, Skipped};
use crate::upload::job::UploadContext;
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::since_boot;

/// How far the upload of the tree's blocks has come.
pub struct BlockUploads {
    /// The target has the blocks up to this number. It is `None` if the database has no blocks.
    last_sent: Option<i64>,
    /// The exceptions to that: the blocks that were skipped because no node could provide them.
    skipped: Skipped,
    /// Whether the last attempt to send blocks has failed, perhaps after many of them.
    has_failed: bool,
}

impl BlockUploads {
    /// The state after all blocks of `list` have been sent, except for the `skipped` ones.
    pub fn new(list: Option<&BlockList>, skipped: Skipped) -> Self {
        Self { last_sent: list.map(|list| list.last_number), skipped, has_failed: false }
    }

    pub fn line_uses_blocks(&self) -> bool {
        self.last_sent.is_some()
    }

    pub fn has_skipped(&self) -> bool {
        !self.skipped.is_empty()
    }

    /// Lists the blocks that are new since `last_sent`, for a read transaction that began at `read_at`. Returns `None`
    /// if the tree has the format without blocks.
    pub fn list_new(
        &self,
        context: &UploadContext,
        read_at: Duration,
    ) -> Result<Option<BlockList>, BackupError> {
        // For a line without blocks, `i64::MAX` lists none, and the call only tells the tree's format.
        context.cluster.list_blocks(Some(self.last_sent.unwrap_or(i64::MAX)), read_at)
    }

    /// Uploads the result of [`Self::list_new`].
    pub fn send(&mut self, context: &UploadContext, list: &BlockList) -> Result<(), BackupError> {
        // The flag stays set if `?` returns below. The next attempt then asks the target which blocks have arrived.
        let is_retry = std::mem::replace(&mut self.has_failed, true);
        self.skipped.extend(if is_retry && !list.blocks.is_empty() {
            blocks::send_missing(context, list, &BTreeSet::new())?
        } else {
            let all: Vec<_> = list.blocks.iter().map(|(_, block)| block).collect();
            blocks::send_blocks(context, &all)?
        });
        self.last_sent = Some(list.last_number);
        self.has_failed = false;
        Ok(())
    }

    /// Tries the skipped blocks again. One that the tree no longer has is forgotten.
    pub fn retry_skipped(&mut self, context: &UploadContext) -> Result<(), BackupError> {
        let list = context.cluster.list_blocks(None, since_boot())?;
        let all = list.iter().flat_map(|list| &list.blocks).map(|(_, block)| block);
        let skipped = &mut self.skipped;
        let to_retry: Vec<_> = all.filter(|block| skipped.contains(&block.id)).collect();
        *skipped = blocks::send_blocks(context, &to_retry)?;
        Ok(())
    }
}

/// Lists all blocks of the tree, for a read transaction that began at `read_at`. The cluster retains the blocks of that
/// state only for a limited time. Returns `None` for any other database, and for a tree in the format without blocks.
pub fn all_blocks(
    context: &UploadContext,
    database: &DatabaseName,
    read_at: Duration,
) -> Result<Option<BlockList>, BackupError> {
    if database.is_tree() { context.cluster.list_blocks(None, read_at) } else { Ok(None) }
}
