//! Uploads *blocks*, the immutable pieces of large files, and removes those that the backup no longer needs.
//!
//! The *tree*, the database with the cluster's ordinary files, only refers to the blocks. It is backed up in *lines*,
//! each a full copy with the later changes, and in *kept states*, which outlive the lines. A block is *published* once
//! a file has used it.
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

/// Uploads these blocks in parallel, and returns those that are lost. The caller sends the tree afterwards, so that the
/// stored tree names no block that never arrives.
pub fn send_blocks(context: &UploadContext, blocks: &[&Block]) -> Result<Skipped, BackupError> {
    let next = AtomicUsize::new(0);
    let skipped = Mutex::new(Skipped::new());
    let send_next = || {
        while let Some(block) = blocks.get(next.fetch_add(1, Ordering::Relaxed)) {
            let sent = context.cluster.read_block(block).and_then(|content| {
                let Some(content) = content else {
                    skipped.lock().insert(block.id);
                    return Ok(());
                };
                put_block(&context.target, block, &content, context.cluster.now_ms())
            });
            sent.inspect_err(|_| next.store(blocks.len(), Ordering::Relaxed))?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let spawn =
            |_| std::thread::Builder::new().name("backup".into()).spawn_scoped(scope, send_next);
        let threads: Vec<_> =
            (1..THREADS_MAX.min(blocks.len())).map(spawn).filter_map(Result::ok).collect();
        let own = send_next();
        let busy = || Err(BackupError::Busy(DatabaseName::tree()));
        threads
            .into_iter()
            .fold(own, |all, thread| all.and(thread.join().unwrap_or_else(|_| busy())))
    })?;
    Ok(skipped.into_inner())
}

/// Sends the published blocks of a list that the target lacks, or has in a damaged copy.
pub fn send_missing(
    context: &UploadContext,
    list: &BlockList,
    damaged: &BTreeSet<BlockId>,
) -> Result<Skipped, BackupError> {
    let stored = stored_blocks(&context.target)?;
    let published =
        list.blocks.iter().filter(|(published, _)| *published > 0).map(|(_, block)| block);
    let is_needed = |block: &&Block| {
        damaged.contains(&block.id) || !stored.contains(&block_name(&context.target, block))
    };
    send_blocks(context, &published.filter(is_needed).collect::<Vec<_>>())
}

/// Uploads the blocks that a new line of the tree needs, and their list.
pub fn begin_line(
    context: &UploadContext,
    line: &LineInfo,
    list: &BlockList,
    damaged: &BTreeSet<BlockId>,
) -> Result<Skipped, BackupError> {
    let skipped = send_missing(context, list, damaged)?;
    BlockManifest { last_number: list.last_number, ids: list.pin.to_vec() }.put(
        &context.target,
        &BlockManifest::path(line),
        line.began_ms,
    )?;
    Ok(skipped)
}

/// Removes the blocks that no retained state of the tree may need, provided that the catalog still has this leader's
/// `claim`. The catalog is read after the blocks are listed, so that no block of a later writer is among them.
pub fn remove_unneeded(context: &UploadContext, claim: BackupClaim) -> Result<(), BackupError> {
    let target = &context.target;
    let tree = DatabaseName::tree();
    let mut names = Vec::from_iter(stored_blocks(target)?);
    if names.is_empty() {
        return Ok(());
    }
    let catalog = Catalog::read(target)?;
    // Without a line of its own history, nothing protects the blocks that this leader is sending.
    let has_own_line =
        catalog.live_line(&tree).is_some_and(|line| line.has_blocks && !line.is_stale);
    if catalog.summary.claim != claim || !has_own_line {
        return Ok(());
    }
    let lines = catalog.databases().get(&tree).into_iter().flat_map(|history| &history.lines);
    let of_lines = lines.filter(|line| line.has_blocks).map(BlockManifest::path);
    let of_copies =
        catalog.copies(&tree).iter().filter_map(|copy| copy.content.as_ref()?.blocks_path());
    for path in of_lines.chain(of_copies) {
        let first = BlockManifest::read(target, &path)?;
        names.retain(|name| Block::id_in(name).is_some_and(|id| !first.may_need(id)));
    }
    remove_blocks(target, &names)
}
