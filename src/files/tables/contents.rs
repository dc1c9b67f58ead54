//! Gives files new content within a transaction of the *tree*, the SQLite database of all ordinary files.
//!
//! A file's content is a list of ids, one for each *piece* of 64 KiB. A piece is a hole (zeros), a row of the tree, a
//! *patch* (the differences from another piece), or a part of a *block* (a file of up to 4 MiB outside the tree). Files
//! can share pieces and blocks, so each has a count of uses. When that is zero, it *expires*: it is deleted after a
//! while. [`Contents::set_pieces`] keeps the counts in step with the lists.
//!
//! On top of that, this module appends to files, and *sets aside* a version that has lost a conflict with another
//! node's, by storing it in `lost+found`.
//!
//! A writer collects its changes in a local *draft*, which has a random *stamp*. The stamp is stored with what the
//! draft commits, so that a retry can tell what is done already.
//!
//! # Rules
//!
//! - **No version refers to expired content.** A version is refused if one of its pieces has expired. That shows when its
//!   uses are counted. Otherwise a file could share a piece that was deleted while the new version was being prepared.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::params;

use super::blocks::BlockTable;
use super::entries::{Entries, PATH_BYTES_MAX};
use super::entry::{Entry, FileId, Permissions, ROOT, join};
use super::layout::{
    HOLE, PieceId, RANGE_PIECES, block_of, differences, encode, is_loose, pieces_of_range,
};
use super::loose_files::LooseFiles;
use super::pieces::{Piece, Pieces};
use super::schema::check_size;
use super::transaction::Transaction;
use crate::error::Result;
use litefs_py_blocks::{BlockId, PIECE_BYTES};

/// The directory for versions that lost against another one, so that nothing written is discarded.
const LOST_AND_FOUND: &[u8] = b"lost+found";

/// A file in `lost+found` has a prefix and at most this much of the end of its old name, so that its name is not too
/// long.
const KEPT_NAME_BYTES_MAX: usize = 200;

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
    pub fn set(&self, entry: &mut Entry, pieces: &[PieceId], size: u64) -> Result<()> {
        check_size(size)?;
        self.set_pieces(entry.id, pieces)?;
        entry.version = self.transaction.next_number()?;
        entry.size = size;
        self.entries.update(entry)
    }

    /// Replaces the file's list of pieces and adjusts their uses, without changing its version, size or times.
    ///
    /// It also updates `loose_files`, the list of the files whose content the leader should move into blocks. A file is
    /// listed if one of its ranges of 4 MiB is *loose*, which means that too much of it lies outside a single block.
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
            // This shortcut updates the count at once if the new piece is a new patch on the old one.
            let is_counted = self.pieces.take_over_use(new_id, old_id)?;
            if is_counted {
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
        // `note` examines the whole file, and adds it to the list or removes it. That is needed only if a changed range
        // is loose, or the file is listed. A file of one piece is never loose.
        let is_range_loose = |range| is_loose(&pieces[pieces_of_range(range, pieces.len())]);
        if old.len().max(pieces.len()) > 1
            && (changed_ranges.into_iter().any(is_range_loose) || self.loose_files.has(file)?)
        {
            self.loose_files.list_if_loose(file, pieces)?;
        }
        Ok(())
    }

    /// Returns the offset in this node's draft with this stamp up to which its bytes are appended to the file. `None`
    /// means that none are. A retry continues from there.
    pub fn appended(&self, file: FileId, stamp: i64) -> Result<Option<u64>> {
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
        self.set(entry, &pieces, entry.size + bytes.len() as u64)
    }

    /// Stores a version as a separate file in `lost+found`, and returns its new path. For the `path` `web/f`, that is
    /// `lost+found/web/NUMBER-f`. The number depends only on the version, so a retry makes no second copy.
    ///
    /// `owner` owns the directories that this makes, and nobody else may enter them.
    pub fn set_aside(
        &self,
        version: &Entry,
        pieces: &[PieceId],
        path: &[u8],
        owner: Permissions,
    ) -> Result<String> {
        let permissions = Permissions { mode: libc::S_IFDIR | 0o700, ..owner };
        let name_start = path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let (old_directory, old_name) = path.split_at(name_start);
        let kept_name = &old_name[old_name.len().saturating_sub(KEPT_NAME_BYTES_MAX)..];
        let name =
            [format!("{:016x}-", version.stamp ^ version.version).as_bytes(), kept_name].concat();
        // The path may be too long, or somebody's file may have the name of one of the directories. Then fall back to
        // `lost+found` itself, and last to the root directory.
        let preferred = join(LOST_AND_FOUND, old_directory);
        let candidates = [&preferred[..], LOST_AND_FOUND]
            .into_iter()
            .filter(|candidate| candidate.len() + name.len() < PATH_BYTES_MAX);
        let directory = candidates
            .map(|candidate| self.entries.make_directories(candidate, permissions))
            .find_map(Result::ok)
            .unwrap_or(ROOT);
        let mut entry = match self.entries.child(directory, &name)?.filter(Entry::is_file) {
            Some(entry) => entry,
            None => self.entries.insert(directory, &name, version.permissions, b"")?,
        };
        entry.mtime_ns = version.mtime_ns;
        self.set(&mut entry, pieces, version.size)?;
        Ok(String::from_utf8_lossy(&self.entries.path(entry.id)?).into_owned())
    }

    /// Whether `lost+found` or a directory below it has a file.
    pub fn has_set_aside(&self) -> Result<bool> {
        let Some(aside) = self.entries.child(ROOT, LOST_AND_FOUND)? else { return Ok(false) };
        // 61440 is `S_IFMT`, and 32768 is `S_IFREG`.
        let query = "WITH RECURSIVE below (id, mode) AS (
                SELECT ?, 0 UNION ALL SELECT entries.id, entries.mode FROM below JOIN entries ON parent = below.id)
            SELECT 1 FROM below WHERE mode & 61440 = 32768 LIMIT 1";
        Ok(self.transaction.value::<i64>(query, [aside.id])?.is_some())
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
            // A patch uses a block if the piece beneath it lies in that block.
            let bases =
                self.entries.pieces(*file)?.into_iter().map(|id| Ok(self.pieces.chain_of(id)?.0));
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
    use super::*;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};

    #[test]
    fn an_append_continues_the_last_piece_and_is_noted_for_its_node_and_draft() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let mut file = tables.entries().insert(ROOT, b"log", FILE, b"").unwrap();
        tables.contents().append(&mut file, b"one", (7, 3)).unwrap();
        tables.contents().append(&mut file, b"two", (7, 6)).unwrap();
        let pieces = tables.entries().pieces(file.id).unwrap();
        assert_eq!(tables.pieces().read(pieces[0]).unwrap(), b"onetwo");
        let appended = |node, stamp| on(&sql, node, 0).contents().appended(file.id, stamp).unwrap();
        assert_eq!([appended(1, 7), appended(1, 8), appended(2, 7)], [Some(6), None, None]);
    }

    #[test]
    fn a_version_that_is_set_aside_twice_is_one_file_below_its_old_path() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let version = Entry { permissions: FILE, size: 1, version: 0xab, ..Entry::default() };
        let piece = tables.pieces().store_uploaded(&Piece::new(vec![1])).unwrap();
        tables.entries().make_directories(b"lost+found/web", DIRECTORY).unwrap();
        assert!(!tables.contents().has_set_aside().unwrap());
        for _ in 0..2 {
            let path = tables.contents().set_aside(&version, &[piece], b"web/f", FILE).unwrap();
            assert_eq!(path, "lost+found/web/00000000000000ab-f");
        }
        assert_eq!(tables.pieces().uses(piece).unwrap(), Some(1));
        assert!(tables.contents().has_set_aside().unwrap());
    }
}
