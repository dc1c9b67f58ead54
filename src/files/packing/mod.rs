//! Moves the content of large files out of the tree and into blocks, in a background job of the leader.
//!
//! A file is a list of ids, one for each *piece* of 64 KiB, and 64 pieces make a *range* of 4 MiB. A range that is
//! written at once becomes a *block*, an immutable file on each node's disk, and its ids point into that block.
//!
//! But appends and small writes are stored in the *tree*, the replicated SQLite database of all ordinary files, as
//! whole pieces or as *patches* (the differences from another piece). So a log that grows line by line would end up in
//! the tree completely.
//!
//! A range is *loose* if, roughly, more than a quarter of it lies outside its block ([`is_loose`]). The table
//! `loose_files` lists the files that have one. [`Packer::pack`] *packs* them: it reads each loose range, sends it to a
//! quorum as a block, and points the file at that block. The old pieces then *expire*: they are deleted a little later.
//!
//! # Rules
//!
//! - **Packing is invisible.** Packing replaces only the pieces that it has read, rebases later patches onto the
//!   block's pieces, and keeps the file's version. Open files switch to the new pieces. Otherwise an append during the
//!   packing would be lost, writers would get false conflicts, or pieces would expire beneath a reader.

mod upgrade;

use std::sync::Arc;

use futures::executor::block_on;

use crate::context::Context;
use crate::error::{FileError, Result};
use crate::open::SentBlock;
use crate::queue::ChangeKind;
use crate::sending::{WINDOW_RANGES, until_sent};
use crate::tables::{
    FileId, HOLE, PIECE_BYTES, PieceId, RANGE_PIECES, Tables, in_block, is_loose, pieces_of_range,
};
use crate::tree::Tree;
use litefs_py_blocks::{BLOCK_BYTES, Content};

/// One range of a file, with the block that was made of it.
struct PackedRange {
    /// The index of the range in the file.
    range: usize,
    /// The pieces that were read for the block.
    old: Vec<PieceId>,
    block: SentBlock,
}

/// Points a file at the blocks that were made of its ranges, without changing its version. A piece that was replaced
/// since it was read stays as it is, and patches that came meanwhile move onto the block.
fn replace_ranges(tables: &Tables<'_>, file: FileId, packed: &[PackedRange]) -> Result<()> {
    if tables.entries().get_unless_removed(file)?.is_none() {
        return Ok(());
    }
    let mut pieces = tables.entries().pieces(file)?;
    for PackedRange { range, old, block } in packed {
        // This fails if the Raft voters have changed since the block was sent, because the new quorum may lack it.
        tables.voters().check(block.voter_set_id)?;
        let indices = pieces_of_range(*range, pieces.len());
        for (index_in_range, (piece, old)) in pieces[indices].iter_mut().zip(old).enumerate() {
            // A hole takes no space, and stays a hole.
            if *old == HOLE {
                continue;
            }
            // `move_onto` returns an id for the present content of `piece` that is based on the block, or `None` if
            // `piece` is neither `old` nor a patch on `old`.
            if let Some(moved) =
                tables.pieces().move_onto(*piece, *old, in_block(block.id, index_in_range))?
            {
                cov_mark::hit!(packing_moves_an_unchanged_range);
                *piece = moved;
            }
        }
    }
    tables.contents().set_pieces(file, &pieces)
}

/// Reads the pieces of one range, as the `len` bytes of its block.
fn read_range(tree: &Tree, pieces: &[PieceId], len: u64) -> Result<Content> {
    let mut bytes = Vec::with_capacity(BLOCK_BYTES as usize);
    for (pieces_read, id) in (1..).zip(pieces) {
        bytes.extend(tree.read(|tables| tables.pieces().read(*id))?);
        // A stored piece may be short, and zeros follow it.
        bytes.resize(pieces_read * PIECE_BYTES as usize, 0);
    }
    bytes.truncate(len as usize);
    Ok(Content::from_bytes(bytes))
}

/// Packs loose files, and upgrades a tree from early releases ([`upgrade`]).
pub struct Packer {
    context: Arc<Context>,
}

impl Packer {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context) }
    }

    /// Packs the files that have been loose for long enough, if this node leads. Blocks the calling thread.
    pub(super) fn pack(&self) -> Result<()> {
        if !self.context.tree.leads() || !self.context.tree.exists() {
            return Ok(());
        }
        self.register_loose_files_of_old_releases()?;
        let mut previous_file = 0;
        let mut failure = None;
        while let Some(file) =
            self.context.tree.read(|tables| tables.loose_files().next_due(previous_file))?
        {
            previous_file = file;
            match self.pack_file(file) {
                // Without a quorum or free space, all other files would fail too.
                Err(error) if error.is_unavailable() || error.errno() == libc::ENOSPC => {
                    return Err(error);
                }
                // If the file or the voters have changed meanwhile, the file stays listed for the next run.
                Ok(()) | Err(FileError::PieceGone | FileError::VotersChanged) => {}
                // Any other failure does not hold up the remaining files.
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Packs all loose ranges of a file, a few in each transaction.
    fn pack_file(&self, file: FileId) -> Result<()> {
        let mut next_range = 0;
        loop {
            // This guard keeps the pieces from being deleted early if a program replaces them while they are read.
            let _hold = self.context.tree.holds.take();
            // A program may keep changing the file, so each batch begins with its newest pieces.
            let size_and_pieces = self.context.tree.read(|tables| {
                let Some(entry) = tables.entries().get_unless_removed(file)? else {
                    return Ok(None);
                };
                Ok(Some((entry.size, tables.entries().pieces(file)?)))
            })?;
            // A removed file counts as empty, which ends the loop.
            let (size, pieces) = size_and_pieces.unwrap_or_default();
            let ranges = pieces.chunks(RANGE_PIECES).enumerate().skip(next_range);
            let batch: Vec<_> =
                ranges.filter(|(_, ids)| is_loose(ids)).take(WINDOW_RANGES).collect();
            let Some((last_range, _)) = batch.last() else { break };
            next_range = last_range + 1;
            if !self.context.tree.leads() || self.context.tree.is_stopped() {
                return Err(FileError::unavailable());
            }
            let packed = self.upload_batch(batch, size)?;
            let replace = move |tables: &Tables<'_>| replace_ranges(tables, file, &packed);
            block_on(self.context.queue.submit(ChangeKind::Small, replace))?;
        }
        block_on(
            self.context
                .queue
                .submit(ChangeKind::Small, move |tables| tables.loose_files().note_packed(file)),
        )
    }

    /// Sends ranges of a file of `size` bytes as blocks. Each is given as its index and its pieces.
    fn upload_batch(&self, batch: Vec<(usize, &[PieceId])>, size: u64) -> Result<Vec<PackedRange>> {
        // Begin to send all blocks, and only then wait for each.
        let mut uploads = Vec::new();
        for (range, old) in batch {
            let ids = old.to_vec();
            let len = BLOCK_BYTES.min(size - range as u64 * BLOCK_BYTES);
            let task = self.context.sender.start_block(move |tree| read_range(tree, &ids, len));
            uploads.push((range, old.to_vec(), task));
        }
        let mut packed = Vec::new();
        for (range, old, task) in uploads {
            packed.push(PackedRange { range, old, block: block_on(until_sent(task))? });
        }
        Ok(packed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{
        Action, Entry, NewContent, NewPiece, Patch, Permissions, Piece, ROOT, patch_id,
    };

    /// A write during the packing must not be lost.
    #[test]
    fn a_piece_that_has_changed_during_the_packing_keeps_its_change() {
        cov_mark::check!(packing_moves_an_unchanged_range);
        let sql = crate::tables::fixtures::tree();
        let tables = Tables::new(&sql, 1, 0);
        let permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };
        let mut file = tables.entries().insert(ROOT, b"log", permissions, b"").unwrap();
        let [a, b, c] =
            [1, 2, 3].map(|byte| tables.pieces().store_uploaded(&Piece::new(vec![byte])).unwrap());
        let (block, _) = tables.blocks().register([7; 32], 2 * PIECE_BYTES).unwrap();
        let sent = SentBlock { id: block.id, voter_set_id: 0 };
        let packed = [PackedRange { range: 0, old: vec![a, b], block: sent }];
        let [first, second] = [0, 1].map(|at| in_block(block.id, at));
        for (pieces, expected) in [([a, c], [first, c]), ([a, b], [first, second])] {
            tables.contents().set_new_version(&mut file, &pieces, block.bytes).unwrap();
            replace_ranges(&tables, file.id, &packed).unwrap();
            assert_eq!(tables.entries().pieces(file.id).unwrap(), expected);
            assert_eq!(
                tables.entries().get_unless_removed(file.id).unwrap().unwrap().version,
                file.version
            );
        }
        tables.contents().set_new_version(&mut file, &[a, b], block.bytes).unwrap();
        let patch = Patch::between(&[2], &[9]);
        let id = patch_id(tables.next_number().unwrap(), b, patch.changed_len());
        let content = NewContent {
            entry: Entry::clone(&file),
            previous_version: file.version,
            sets_permissions: false,
            is_appended: false,
            pieces: vec![(1, NewPiece::Patch { id, patch: patch.clone() })],
            path: Vec::new(),
        };
        tables.perform(Action::Content(content)).unwrap();
        replace_ranges(&tables, file.id, &packed).unwrap();
        let moved = tables.entries().pieces(file.id).unwrap()[1];
        assert_eq!(tables.pieces().chain_of(moved).unwrap(), (second, vec![patch]));
        assert_eq!([id, b].map(|id| tables.pieces().uses(id).unwrap()), [Some(0); 2]);
    }
}
