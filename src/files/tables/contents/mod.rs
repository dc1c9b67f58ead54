//! Gives files new content within a transaction of the *tree*, the SQLite database of all ordinary files.
//!
//! A file's content is a list of ids, one for each *piece* of 64 KiB. The id tells where the bytes are:
//!
//! | The piece is | Its bytes are | Its uses are counted for |
//! |---|---|---|
//! | A [`HOLE`] | Zeros | Nothing |
//! | A part of a *block* ([`block_of`]) | In a file of up to 4 MiB outside the tree | The whole block |
//! | A plain row | In the tree | That row |
//! | A *patch* | In the tree, as the differences from another piece | That row, which uses the other piece |
//!
//! Files can share pieces and blocks, which is why their uses are counted. One without a use *expires*: it is deleted
//! after a while.
//!
//! - [`Contents::set_new_version`] gives a file a new list. It calls [`Contents::set_pieces`], which keeps the counts
//!   in step. If `[A, B]` becomes `[A, C]`, then `B` loses a use and `C` gains one.
//! - [`Contents::append`] adds bytes to the end. They come from a *draft*, a node's local copy of an open file, which
//!   is identified by a random *stamp*. The table `appends` notes how much of that draft is appended, so that a retry
//!   does not append the same bytes twice ([`Contents::appended_up_to`]).
//! - [`Contents::paths_with_blocks`] finds the files that use certain blocks.
//! - [`lost_and_found`] stores the versions that have lost a conflict.
//!
//! # Rules
//!
//! - **No version refers to expired content.** A version is refused if one of its pieces has expired, which shows when
//!   the piece's count is raised. Otherwise a file could share a piece that was deleted while the new version was being
//!   prepared.

mod lost_and_found;

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::params;

use super::blocks::BlockTable;
use super::entries::Entries;
use super::entry::{Entry, FileId};
use super::layout::{
    HOLE, PieceId, RANGE_PIECES, block_of, differences, encode, is_loose, pieces_of_range,
};
use super::loose_files::LooseFiles;
use super::pieces::{Piece, Pieces};
use super::schema::check_size;
use super::transaction::Transaction;
use crate::error::Result;
use litefs_py_blocks::{BlockId, PIECE_BYTES};

/// The column `content` of the files, and the table `appends`.
pub struct Contents<'a> {
    transaction: &'a Transaction<'a>,
    entries: Entries<'a>,
    pieces: Pieces<'a>,
    blocks: BlockTable<'a>,
    loose_files: LooseFiles<'a>,
}

impl<'a> Contents<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self {
            transaction,
            entries: Entries::new(transaction),
            pieces: Pieces::new(transaction),
            blocks: BlockTable::new(transaction),
            loose_files: LooseFiles::new(transaction),
        }
    }

    /// Gives the file a new version with these pieces. It fails if one of them has expired.
    pub fn set_new_version(&self, entry: &mut Entry, pieces: &[PieceId], size: u64) -> Result<()> {
        check_size(size)?;
        self.set_pieces(entry.id, pieces)?;
        entry.version = self.transaction.next_number()?;
        entry.size = size;
        self.entries.update(entry)
    }

    /// Replaces the file's list of pieces and adjusts their uses, without changing its version, size or times.
    ///
    /// It also updates `loose_files`, the list of the files whose content the leader should move into blocks. For that,
    /// a file is divided into *ranges* of 4 MiB. It is listed if a range is *loose*: too many of the range's pieces lie
    /// outside a single block, or its patches are too large.
    pub fn set_pieces(&self, file: FileId, pieces: &[PieceId]) -> Result<()> {
        let old = self.entries.pieces(file)?;
        // Add up by how much each count of uses changes, and note which ranges change. The last range is always among
        // them, because its length may have changed.
        let mut piece_changes = BTreeMap::<PieceId, i64>::new();
        let mut block_changes = BTreeMap::<BlockId, i64>::new();
        let last_range = pieces.len().saturating_sub(1) / RANGE_PIECES;
        let mut changed_ranges = BTreeSet::from([last_range]);
        for index in differences(&old, pieces) {
            changed_ranges.insert(index / RANGE_PIECES);
            let [old_id, new_id] =
                [&old, pieces].map(|ids| ids.get(index).copied().unwrap_or(HOLE));
            // Most small writes replace a piece by a new patch on that piece. The old piece then loses the file's use
            // and gains the patch's, so its count stays. The call recognises this case, and sets the patch's count to
            // 1.
            if self.pieces.count_if_new_patch_on(new_id, old_id)? {
                continue;
            }
            for (id, change) in [(old_id, -1), (new_id, 1)] {
                match block_of(id) {
                    _ if id == HOLE => {}
                    Some((block, _)) => *block_changes.entry(block).or_default() += change,
                    None => *piece_changes.entry(id).or_default() += change,
                }
            }
        }
        // Store the counts. The increases come first, so that the pieces on which a new patch is based never drop to
        // zero uses in between.
        let increases = piece_changes.iter().filter(|(_, change)| **change > 0);
        let decreases = piece_changes.iter().filter(|(_, change)| **change < 0);
        for (id, change) in increases.chain(decreases) {
            self.pieces.add_uses(*id, *change)?;
        }
        for (id, change) in block_changes.into_iter().filter(|(_, change)| *change != 0) {
            self.blocks.add_uses(id, change)?;
        }
        let content = encode(pieces);
        self.transaction
            .run("UPDATE entries SET content = ? WHERE id = ?", params![content, file])?;
        // Updating the list examines the whole file. That is needed only if a changed range is loose, or the file is
        // listed. A file of one piece is never loose.
        let is_range_loose = |range| is_loose(&pieces[pieces_of_range(range, pieces.len())]);
        if old.len().max(pieces.len()) > 1
            && (changed_ranges.into_iter().any(is_range_loose) || self.loose_files.has(file)?)
        {
            self.loose_files.update_listing(file, pieces)?;
        }
        Ok(())
    }

    /// Returns how far this node's draft with this `stamp` has been appended to the file, as an offset in the draft. A
    /// retry continues from there. `None` means that nothing of it has been appended.
    pub fn appended_up_to(&self, file: FileId, stamp: i64) -> Result<Option<u64>> {
        let size = self.transaction.value(
            "SELECT size FROM appends WHERE file = ? AND node = ? AND stamp = ?",
            [file, self.transaction.node(), stamp],
        )?;
        Ok(size.map(i64::cast_unsigned))
    }

    pub(super) fn note_appended(&self, file: FileId, stamp: i64, draft_size: u64) -> Result<()> {
        let values = [file, self.transaction.node(), stamp, draft_size.cast_signed()];
        self.transaction.run("REPLACE INTO appends VALUES (?, ?, ?, ?)", values).map(drop)
    }

    /// Appends bytes to the file as a new version. They come from the draft with this `stamp`, and end at `draft_size`
    /// there.
    pub fn append(
        &self,
        entry: &mut Entry,
        bytes: &[u8],
        (stamp, draft_size): (i64, u64),
    ) -> Result<()> {
        let mut pieces = self.entries.pieces(entry.id)?;
        // A piece never changes, so the file's last, incomplete piece is replaced by one that includes the new bytes.
        let index = (entry.size / PIECE_BYTES) as usize;
        let mut tail = self.pieces.read(pieces.get(index).copied().unwrap_or(HOLE))?;
        tail.resize((entry.size % PIECE_BYTES) as usize, 0);
        tail.extend(bytes);
        pieces.truncate(index);
        for piece in tail.chunks(PIECE_BYTES as usize) {
            pieces.push(self.pieces.store_uploaded(&Piece::new(piece.to_vec()))?);
        }
        self.note_appended(entry.id, stamp, draft_size)?;
        entry.stamp = stamp;
        self.set_new_version(entry, &pieces, entry.size + bytes.len() as u64)
    }

    /// Examines the next `count` files after the id `after`. Returns the paths of those that use one of `blocks`, and
    /// the last id that it has examined, which is `None` at the end.
    pub fn paths_with_blocks(
        &self,
        blocks: &BTreeSet<BlockId>,
        after: FileId,
        count: i64,
    ) -> Result<(Vec<Vec<u8>>, Option<FileId>)> {
        // `mode & 61440 = 32768` selects the regular files.
        let query =
            "SELECT id FROM entries WHERE id > ? AND mode & 61440 = 32768 ORDER BY id LIMIT ?";
        let files: Vec<FileId> = self.transaction.rows(query, [after, count], |row| row.get(0))?;
        let mut paths = Vec::new();
        for file in &files {
            // A patch can be based on another patch. It uses a block if the first piece of that chain lies in the
            // block.
            let base_of = |id| self.pieces.chain_of(id).map(|(base, _patches)| base);
            let bases = self.entries.pieces(*file)?.into_iter().map(base_of);
            let mut used = bases.collect::<Result<Vec<_>>>()?.into_iter().filter_map(block_of);
            if used.any(|(block, _)| blocks.contains(&block)) {
                // A file that was removed a moment ago has no path.
                paths.extend(self.entries.path(*file).ok());
            }
        }
        Ok((paths, files.last().copied()))
    }
}

#[cfg(test)]
mod tests {
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    #[test]
    fn an_append_continues_the_last_piece_and_is_noted_for_its_node_and_draft() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let mut file = tables.entries().insert(ROOT, b"log", FILE, b"").unwrap();
        tables.contents().append(&mut file, b"one", (7, 3)).unwrap();
        tables.contents().append(&mut file, b"two", (7, 6)).unwrap();
        let pieces = tables.entries().pieces(file.id).unwrap();
        assert_eq!(tables.pieces().read(pieces[0]).unwrap(), b"onetwo");
        let appended =
            |node, stamp| on(&sql, node, 0).contents().appended_up_to(file.id, stamp).unwrap();
        assert_eq!([appended(1, 7), appended(1, 8), appended(2, 7)], [Some(6), None, None]);
    }
}
