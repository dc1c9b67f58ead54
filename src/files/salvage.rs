//! Keeps a draft (a file's unpublished writes) whole when the cluster deletes the version that it began with, as
//! happens while its node is cut off.
//!
//! The node keeps the files of that version's blocks, and copies from them once their rows in the tree are gone. Pieces
//! that are stored in the tree itself vanish with their rows, so they are copied beforehand.

use std::collections::{BTreeMap, BTreeSet};

use super::error::Result;
use super::open::{Draft, OpenFile, WriterGuard};
use super::open_files::OpenFiles;
use super::tables::{HOLE, PieceId, block_of};
use super::tree::Tree;
use litefs_py_blocks::BlockId;

/// How many pieces of the tree one draft copies. A failing `close` waits for that.
const COPIED_PIECES_MAX: usize = 256;

/// The blocks that unpublished drafts need.
pub fn blocks_of_drafts(open_files: &OpenFiles) -> BTreeSet<BlockId> {
    let mut blocks = BTreeSet::new();
    for open in open_files.all() {
        let draft = open.draft.lock();
        if draft.state.is_unpublished() {
            blocks.extend(draft.pieces.iter().filter_map(|id| Some(block_of(*id)?.0)));
        }
    }
    blocks
}

/// Switches a draft to the blocks into which the leader has packed its version, because the old pieces expire. Returns
/// false if that version is not the newest one any more.
pub fn follow_packing(tree: &Tree, _writer: &WriterGuard<'_>, open: &OpenFile) -> Result<bool> {
    let _hold = tree.holds.take();
    let file = open.instance.file;
    let version = open.draft.lock().state.entry.version;
    let pieces = tree.read(|tables| {
        let entry = tables.entries().get(file)?.filter(|entry| entry.version == version);
        entry.map(|_| tables.entries().pieces(file)).transpose()
    })?;
    let Some(pieces) = pieces else { return Ok(false) };
    open.draft.lock().follow_packing(pieces)?;
    Ok(true)
}

/// Copies the pieces that a draft shares with the tree into its spool, as far as that is possible.
pub fn copy_tree_pieces(tree: &Tree, draft: &mut Draft) {
    if let Err(error) = draft.copy_overwritten(tree) {
        tracing::debug!(%error, "a draft has no copy of a changed piece");
    }
    let pieces = draft.pieces.clone().into_iter().enumerate();
    let in_tree = pieces.filter(|(_, id)| *id > HOLE && block_of(*id).is_none());
    for (index, _) in in_tree.take(COPIED_PIECES_MAX) {
        if let Err(error) = draft.make_local(tree, index) {
            tracing::debug!(%error, "a draft has no copy of an unchanged piece");
        }
    }
}

/// Copies what a draft needs of expired blocks into its spool. Returns the indices of the expired pieces that this
/// node does not have. The caller holds the writer's lock. Blocks the calling thread.
pub fn salvage(tree: &Tree, open: &OpenFile) -> Result<Vec<usize>> {
    let pieces = open.draft.lock().pieces.clone();
    let expired = tree.read(|tables| {
        let mut expired = Vec::<(usize, PieceId)>::new();
        for (index, id) in pieces.iter().enumerate().filter(|(_, id)| **id > HOLE) {
            expired.extend(tables.pieces().uses(*id)?.is_none().then_some((index, *id)));
        }
        Ok(expired)
    })?;
    let mut lost = Vec::new();
    let mut by_block = BTreeMap::<_, Vec<_>>::new();
    for (index, id) in expired {
        match block_of(id) {
            Some((block, within)) => by_block.entry(block).or_default().push((index, within)),
            None => lost.push(index),
        }
    }
    for (block, places) in by_block {
        if let Some(content) = tree.blocks.store.read_by_id(block)? {
            let copies = places.iter().map(|(index, within)| (*index, content.piece(*within)));
            let mut draft = open.draft.lock();
            draft.store_copies(&copies.collect::<Vec<_>>())?;
            // The sweep may remove the block as soon as the draft is unlocked.
            draft.sync()?;
        } else {
            lost.extend(places.iter().map(|(index, _)| index));
        }
    }
    Ok(lost)
}
