//! The leader moves ranges into blocks that appends, small writes or format 1 have left in the tree.

use std::sync::Arc;

use futures::executor::block_on;

use super::error::{FileError, Result};
use super::open::SentBlock;
use super::pool::Pool;
use super::queue::{CommitQueue, Kind};
use super::sending::{Sender, WINDOW_RANGES, outcome};
use super::tables::{
    FileId, HOLE, PIECE_BYTES, PieceId, RANGE_PIECES, Tables, in_block, is_loose, pieces_of_range,
    schema,
};
use super::tree::Tree;
use litefs_py_base::members::FilesUpgrade;
use litefs_py_blocks::{BLOCK_BYTES, Content};

/// A rebuild keeps the whole tree in memory, several times.
const REBUILD_BYTES_MAX: u64 = 512 << 20;

/// One range of a file, with the pieces that it had and the block that was made of them.
type Packed = (usize, Vec<PieceId>, SentBlock);

/// Rule 67: replaces only the pieces that the block was made of, so that no write is lost. Patches that came meanwhile
/// move onto the block. It keeps the file's version, so that writers see no conflict.
fn replace_ranges(tables: &Tables<'_>, file: FileId, packed: &[Packed]) -> Result<()> {
    if tables.entries().named(file)?.is_none() {
        return Ok(());
    }
    let mut pieces = tables.entries().pieces(file)?;
    for (range, old, block) in packed {
        tables.voters().check(block.voters_number)?;
        let indices = pieces_of_range(*range, pieces.len());
        for (index, (piece, old)) in pieces[indices].iter_mut().zip(old).enumerate() {
            if *old != HOLE
                && let Some(moved) =
                    tables.pieces().moved(*piece, *old, in_block(block.id, index))?
            {
                cov_mark::hit!(packing_moves_an_unchanged_range);
                *piece = moved;
            }
        }
    }
    tables.contents().set_pieces(file, &pieces)
}

/// Packs loose files, and rebuilds a tree that cannot shrink.
pub struct Packer {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    sender: Arc<Sender>,
    slow_pool: Pool,
}

impl Packer {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        queue: &Arc<CommitQueue>,
        sender: &Arc<Sender>,
        slow_pool: &Pool,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            sender: Arc::clone(sender),
            slow_pool: slow_pool.clone(),
        }
    }

    /// Packs the files that are due. One that fails does not keep the others waiting. Blocks.
    pub(super) fn pack(&self) -> Result<()> {
        if !self.tree.leads() || !self.tree.exists() {
            return Ok(());
        }
        block_on(self.store_newest_format())?;
        while self.tree.read(|tables| tables.loose_files().unexamined_up_to())? > 0 {
            block_on(
                self.queue.submit(Kind::Small, |tables| tables.loose_files().examine_old_files()),
            )?;
        }
        let mut last = 0;
        let mut failure = None;
        while let Some(file) = self.tree.read(|tables| tables.loose_files().next_due(last))? {
            last = file;
            match self.pack_file(file) {
                Err(error) if error.is_unavailable() || error.errno() == libc::ENOSPC => {
                    return Err(error);
                }
                // The file has changed meanwhile.
                Ok(()) | Err(FileError::PieceGone | FileError::VotersChanged) => {}
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Each transaction stores the format that readers see. This makes one if no program has.
    async fn store_newest_format(&self) -> Result<()> {
        if self.tree.stored_format()? == schema::FORMAT { Ok(()) } else { self.queue.fold().await }
    }

    fn pack_file(&self, file: FileId) -> Result<()> {
        let mut next_range = 0;
        loop {
            let _hold = self.tree.holds.take();
            // A program may keep changing the file, so each batch begins with its newest pieces.
            let found = self.tree.read(|tables| {
                tables
                    .entries()
                    .named(file)?
                    .map(|entry| Ok((entry.size, tables.entries().pieces(file)?)))
                    .transpose()
            })?;
            let (size, pieces) = found.unwrap_or_default();
            let ranges = pieces.chunks(RANGE_PIECES).enumerate().skip(next_range);
            let batch: Vec<_> =
                ranges.filter(|(_, range)| is_loose(range)).take(WINDOW_RANGES).collect();
            let Some((last_range, _)) = batch.last() else { break };
            next_range = last_range + 1;
            if !self.tree.leads() || self.tree.is_stopped() {
                return Err(FileError::stopping());
            }
            let start = |(range, old): &(usize, &[PieceId])| {
                let ids = old.to_vec();
                let len = BLOCK_BYTES.min(size - *range as u64 * BLOCK_BYTES);
                let read = move |tree: &Tree| {
                    let mut bytes = Vec::with_capacity(BLOCK_BYTES as usize);
                    for (count, id) in (1..).zip(&ids) {
                        bytes.extend(tree.read(|tables| tables.pieces().read(*id))?);
                        bytes.resize(count * PIECE_BYTES as usize, 0);
                    }
                    bytes.truncate(len as usize);
                    Ok(Content::of_bytes(bytes))
                };
                (*range, old.to_vec(), self.sender.start_block(read))
            };
            let mut packed: Vec<Packed> = Vec::new();
            for (range, old, task) in batch.iter().map(start).collect::<Vec<_>>() {
                packed.push((range, old, block_on(outcome(task))?));
            }
            let replace = move |tables: &Tables<'_>| replace_ranges(tables, file, &packed);
            block_on(self.queue.submit(Kind::Small, replace))?;
        }
        block_on(
            self.queue.submit(Kind::Small, move |tables| tables.loose_files().note_packed(file)),
        )
    }

    /// Says how far the old files are packed, and rebuilds the tree when all are. The caller is the leader.
    pub async fn upgrade(&self) -> Result<FilesUpgrade> {
        if !self.tree.exists() {
            return Ok(FilesUpgrade::Done);
        }
        self.store_newest_format().await?;
        let look = |tables: &Tables<'_>| {
            let files = tables.loose_files().count_old()?;
            let used_bytes = tables.pages().used_bytes()?;
            Ok(if files > 0 || tables.loose_files().unexamined_up_to()? > 0 {
                Some(FilesUpgrade::Packing { files })
            } else if tables.pages().can_shrink()? {
                Some(FilesUpgrade::Done)
            } else if used_bytes.saturating_sub(tables.pieces().unused_bytes()?) > REBUILD_BYTES_MAX
            {
                Some(FilesUpgrade::DoneWithoutRebuild)
            } else {
                (used_bytes > REBUILD_BYTES_MAX).then_some(FilesUpgrade::Expiring)
            })
        };
        let tree = Arc::clone(&self.tree);
        if let Some(progress) = self.slow_pool.try_run(move || tree.read(look)).await? {
            return Ok(progress);
        }
        let rebuild = |tables: &Tables<'_>| {
            if tables.pages().can_shrink()? { Ok(()) } else { tables.pages().rebuild() }
        };
        self.queue.submit(Kind::Alone, rebuild).await.map(|()| FilesUpgrade::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::{
        Action, Entry, NewContent, NewPiece, Patch, Permissions, Piece, ROOT, patch_id,
    };

    /// Rule 67: a write during the packing must not be lost.
    #[test]
    fn a_piece_that_has_changed_during_the_packing_keeps_its_change() {
        cov_mark::check!(packing_moves_an_unchanged_range);
        let sql = crate::tables::fixtures::tree();
        let tables = Tables::new(&sql, 1, 0);
        let permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };
        let mut file = tables.entries().insert(ROOT, b"log", permissions, b"").unwrap();
        let [a, b, c] =
            [1, 2, 3].map(|byte| tables.pieces().store(&Piece::new(vec![byte])).unwrap());
        let (block, _) = tables.blocks().register([7; 32], 2 * PIECE_BYTES).unwrap();
        let packed = [(0, vec![a, b], SentBlock { id: block.id, voters_number: 0 })];
        let [first, second] = [0, 1].map(|at| in_block(block.id, at));
        for (pieces, expected) in [([a, c], [first, c]), ([a, b], [first, second])] {
            tables.contents().set(&mut file, &pieces, block.bytes).unwrap();
            replace_ranges(&tables, file.id, &packed).unwrap();
            assert_eq!(tables.entries().pieces(file.id).unwrap(), expected);
            assert_eq!(tables.entries().named(file.id).unwrap().unwrap().version, file.version);
        }
        tables.contents().set(&mut file, &[a, b], block.bytes).unwrap();
        let patch = Patch::between(&[2], &[9]);
        let id = patch_id(tables.next_number().unwrap(), b, patch.bytes());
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
        assert_eq!(tables.pieces().unpatched(moved).unwrap(), (second, vec![patch]));
        assert_eq!([id, b].map(|id| tables.pieces().uses(id).unwrap()), [Some(0); 2]);
    }
}
