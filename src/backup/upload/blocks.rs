//! Uploads *blocks*, the immutable pieces of large files, and removes those that the backup no longer needs.
//!
//! The *tree*, the database with the cluster's ordinary files, only refers to the blocks. The backup has the tree in
//! *lines*, each a full copy with the later changes, and in copies for the daily, weekly, monthly and named restore
//! points (*kept states*). The backup's index, the *catalog*, lists both.
//!
//! Each block is stored only once, and each line or copy has a [`BlockManifest`] with the ids of the blocks that it may
//! need. A line still grows, so its manifest also stands for all blocks that are created later, whose ids are higher.
//!
//! # Rules
//!
//! - **A block stays while it may be needed.** It leaves the backup only if no retained line or kept state of the tree
//!   can need it. Without this, the expiry of an old line would take blocks from a newer one, or a paused leader would
//!   remove what its successor has uploaded.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::job::UploadContext;
use crate::cluster::BlockList;
use crate::error::BackupError;
use crate::layout::{
    BlockManifest, Catalog, LineInfo, block_name, put_block, remove_blocks, stored_blocks,
};
use litefs_py_base::DatabaseName;
use litefs_py_blocks::{Block, BlockId};
use litefs_py_logic::cluster::BackupClaim;

/// How many blocks are sent at the same time.
const THREADS_MAX: usize = 4;

/// The blocks that were not sent, because no node provided them. The other files are backed up without them.
pub type Skipped = BTreeSet<BlockId>;

/// Uploads these blocks in parallel, and returns those that it had to skip. The caller sends the tree afterwards, so
/// that the stored tree names no block that is still on its way.
pub fn send_blocks(context: &UploadContext, blocks: &[&Block]) -> Result<Skipped, BackupError> {
    let next = AtomicUsize::new(0);
    let skipped = Mutex::new(Skipped::new());
    // Each thread runs this, and takes blocks from the shared list until none is left.
    let send_remaining = || {
        while let Some(block) = blocks.get(next.fetch_add(1, Ordering::Relaxed)) {
            let sent = context.cluster.read_block(block).and_then(|content| {
                let Some(content) = content else {
                    skipped.lock().insert(block.id);
                    return Ok(());
                };
                put_block(&context.target, block, &content, context.cluster.now_ms())
            });
            // After a failure, the index is moved to the end, so that the other threads stop too.
            sent.inspect_err(|_| next.store(blocks.len(), Ordering::Relaxed))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let spawn = |_| {
            std::thread::Builder::new().name("backup".into()).spawn_scoped(scope, send_remaining)
        };
        // This thread is one of the senders, so it does no harm if others cannot be started.
        let threads: Vec<_> =
            (1..THREADS_MAX.min(blocks.len())).map(spawn).filter_map(Result::ok).collect();
        let mut outcome = send_remaining();
        // All threads are joined, and the first error counts. A panic becomes `Busy`, so that the upload is retried.
        for thread in threads {
            let sent =
                thread.join().unwrap_or_else(|_| Err(BackupError::Busy(DatabaseName::tree())));
            outcome = outcome.and(sent);
        }
        outcome
    })?;
    Ok(skipped.into_inner())
}

/// Sends those blocks of `list`, a listing of the tree, that the target lacks, or whose stored copy is `damaged`.
pub fn send_missing(
    context: &UploadContext,
    list: &BlockList,
    damaged: &BTreeSet<BlockId>,
) -> Result<Skipped, BackupError> {
    let stored = stored_blocks(&context.target)?;
    // Besides its id, a block gets a publication number when a file first uses it. Until then, the backup does not need it.
    let used =
        list.blocks.iter().filter(|(publication, _)| *publication > 0).map(|(_, block)| block);
    let is_needed = |block: &&Block| {
        damaged.contains(&block.id) || !stored.contains(&block_name(&context.target, block))
    };
    send_blocks(context, &used.filter(is_needed).collect::<Vec<_>>())
}

/// Uploads the blocks that a new line of the tree needs, and then the line's manifest.
pub fn begin_line(
    context: &UploadContext,
    line: &LineInfo,
    list: &BlockList,
    damaged: &BTreeSet<BlockId>,
) -> Result<Skipped, BackupError> {
    let skipped = send_missing(context, list, damaged)?;
    // The manifest has all of the tree's blocks, also those that no file uses yet, and that were therefore not sent. The
    // list's `pin` holds their ids, and blocks that are created later get ids above `last_number`.
    let ids = list.pin.to_vec();
    BlockManifest { last_number: list.last_number, ids }.put(
        &context.target,
        &BlockManifest::path(line),
        line.began_ms,
    )?;
    Ok(skipped)
}

/// Removes the blocks that no retained state of the tree may need. It does nothing unless the catalog still has
/// `claim`, the token of this leader. The catalog is read after the blocks are listed, so that no block of a later
/// leader is among them.
pub fn remove_unneeded(context: &UploadContext, claim: BackupClaim) -> Result<(), BackupError> {
    let target = &context.target;
    let tree = DatabaseName::tree();
    let mut removable = Vec::from_iter(stored_blocks(target)?);
    if removable.is_empty() {
        return Ok(());
    }
    let catalog = Catalog::read(target)?;
    // Blocks that are being uploaded right now are protected only by the manifest of the newest (live) line, which covers
    // all later blocks. So that line must exist, have a manifest (`uses_blocks`), and not be left by another cluster.
    let has_own_line =
        catalog.live_line(&tree).is_some_and(|line| line.uses_blocks && !line.is_stale);
    if catalog.summary.claim != claim || !has_own_line {
        return Ok(());
    }
    let lines = catalog.databases().get(&tree).into_iter().flat_map(|database| &database.lines);
    let line_manifests = lines.filter(|line| line.uses_blocks).map(BlockManifest::path);
    let kept_state_manifests =
        catalog.copies(&tree).iter().filter_map(|copy| copy.content.as_ref()?.blocks_path());
    for path in line_manifests.chain(kept_state_manifests) {
        let manifest = BlockManifest::read(target, &path)?;
        removable.retain(|name| Block::id_in(name).is_some_and(|id| !manifest.may_need(id)));
    }
    remove_blocks(target, &removable)
}
