//! Keeps the content that only this node's open files still need from *expiring*, which means being deleted as unused.
//!
//! Content consists of *pieces* of 64 KiB, each stored in the replicated *tree* or in a *block*, a 4 MiB file beside
//! it. An open file's *draft* is its local state: the opened version, and the uncommitted writes. An unused piece is
//! copied into the draft. An unused block is *renewed* instead, by a commit that restarts its expiry time.

use std::collections::{BTreeMap, BTreeSet};

use futures::executor::block_on;

use super::Retention;
use crate::error::Result;
use crate::open::OpenFile;
use crate::salvage::follow_packing;
use crate::tables::{HOLE, PieceId, block_of};
use crate::tree::Tree;
use litefs_py_blocks::BlockId;

impl Retention {
    /// Keeps the content that only the open files of this node still need from expiring. It tries all files, and
    /// returns the first error.
    pub(crate) fn keep_open_versions(&self) -> Result<()> {
        let keep = |open: &OpenFile| {
            self.renew_sent_blocks(open)?;
            self.keep_replaced_content(open)
        };
        let kept: Vec<Result<()>> =
            self.context.open_files.all().iter().map(|open| keep(open)).collect();
        kept.into_iter().collect()
    }

    /// Renews the blocks that a slow writer has sent ahead of its commit. No committed version uses them yet, so they
    /// would expire.
    fn renew_sent_blocks(&self, open: &OpenFile) -> Result<()> {
        let sent = {
            let draft = open.draft.lock();
            // The draft's first change is a quarter of the expiry time ago, or was made under the previous daemon.
            let is_slow =
                draft.changed_at.is_none_or(|at| at.elapsed() > self.context.tree.expiry / 4);
            // A draft is overdue if an attempt to commit it has failed. Its blocks are left to expire.
            if is_slow && !draft.state.stage.is_overdue() {
                draft.sent.blocks()
            } else {
                BTreeSet::new()
            }
        };
        if !sent.is_empty() {
            block_on(self.context.sender.renew_blocks(sent))?;
        }
        Ok(())
    }

    /// Keeps an open version readable after the file was overwritten or removed. It copies the version's unused pieces
    /// into the draft, and renews its unused blocks.
    fn keep_replaced_content(&self, open: &OpenFile) -> Result<()> {
        let tree = &self.context.tree;
        // A file that is being written or committed right now waits for the next round.
        let Ok(writer) = open.writer.try_lock() else { return Ok(()) };
        // If the leader has moved the version's pieces into blocks ("packing"), this switches the draft to those.
        let is_newest_version = follow_packing(tree, &writer, open)?;
        // The tree itself keeps the content of the newest version of a file that has a name.
        if is_newest_version && tree.get_unless_removed(open.instance.file)?.is_some() {
            return Ok(());
        }
        let pieces = open.draft.lock().pieces.clone();
        let unused_blocks = unused_blocks_of(tree, &pieces);
        // A Raft learner cannot change the tree, so it copies the pieces of those blocks instead of renewing them.
        let can_renew = tree.check_writable().is_ok();
        // Only ids above `HOLE` refer to content that the cluster stores.
        for (index, id) in pieces.into_iter().enumerate().filter(|(_, id)| *id > HOLE) {
            let must_copy = match block_of(id) {
                Some((block, _)) => !can_renew && unused_blocks.contains_key(&block),
                None => tree.read(|tables| tables.pieces().uses(id))? == Some(0),
            };
            if must_copy {
                let bytes = tree.fetch_piece(id)?;
                open.draft.lock().rescue_piece(tree, index, bytes)?;
            }
        }
        drop(writer);
        if can_renew && !unused_blocks.is_empty() {
            block_on(self.context.sender.renew_blocks(unused_blocks.into_keys().collect()))?;
        }
        Ok(())
    }
}

/// Returns the blocks of these pieces that no file uses. Each is mapped to one of its pieces, by which `uses` looks it
/// up.
fn unused_blocks_of(tree: &Tree, pieces: &[PieceId]) -> BTreeMap<BlockId, PieceId> {
    let mut unused_blocks: BTreeMap<_, _> =
        pieces.iter().filter_map(|id| Some((block_of(*id)?.0, *id))).collect();
    unused_blocks.retain(|_, id| {
        tree.read(|tables| tables.pieces().uses(*id)).is_ok_and(|uses| uses == Some(0))
    });
    unused_blocks
}
