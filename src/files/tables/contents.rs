//! Gives files new content within a transaction of the *tree*, the SQLite database of all ordinary files.
//!
//! A file's content is a list of ids, one for each *piece* of 64 KiB. A piece is a hole, a row of the tree, a *patch*
//! (the differences from another piece), or a part of a *block* (a file of up to 4 MiB outside the tree). Files can
//! share pieces and blocks, so each has a count of uses, and *expires* a while after that has dropped to zero. This
//! module keeps these counts in step with the lists. It also handles appends, and stores losing versions in
//! `lost+found`.
//!
//! # Rules
//!
//! - **No version refers to expired content.** A version is refused if one of its pieces has expired. Without it, the
//!   version refers to a piece whose last other file was removed meanwhile, and nobody has its content.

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
const ASIDE: &[u8] = b"lost+found";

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

    /// Replaces the file's list of pieces and adjusts their uses, without changing its version, size or times. It also
    /// notes the file for packing if a range of 4 MiB has become *loose*, which means that it should be moved into a
    /// block.
    pub fn set_pieces(&self, file: FileId, pieces: &[PieceId]) -> Result<()> {
        let old = self.entries.pieces(file)?;
        let mut of_pieces = BTreeMap::<PieceId, i64>::new();
        let mut of_blocks = BTreeMap::<BlockId, i64>::new();
        let mut changed_ranges = BTreeSet::from([pieces.len().saturating_sub(1) / RANGE_PIECES]);
        for index in differences(&old, pieces) {
            changed_ranges.insert(index / RANGE_PIECES);
            let [before, now] = [&old, pieces].map(|all| all.get(index).copied().unwrap_or(HOLE));
            if self.pieces.take_over_use(now, before)? {
                continue;
            }
            for (id, change) in [(before, -1), (now, 1)] {
                match block_of(id) {
                    _ if id == HOLE => {}
                    Some((block, _)) => *of_blocks.entry(block).or_default() += change,
                    None => *of_pieces.entry(id).or_default() += change,
                }
            }
        }
        // The new uses come first, so that the chain beneath a new patch is not released in between.
        let added = of_pieces.iter().filter(|(_, change)| **change > 0);
        for (id, change) in added.chain(of_pieces.iter().filter(|(_, change)| **change < 0)) {
            self.pieces.add_uses(*id, *change)?;
        }
        for (id, change) in of_blocks.into_iter().filter(|(_, change)| *change != 0) {
            self.blocks.add_uses(id, change)?;
        }
        let content = encode(pieces);
        self.transaction
            .run("UPDATE entries SET content = ? WHERE id = ?", params![content, file])?;
        let is_loose = |range| is_loose(&pieces[pieces_of_range(range, pieces.len())]);
        if old.len().max(pieces.len()) > 1
            && (changed_ranges.into_iter().any(is_loose) || self.loose_files.has(file)?)
        {
            self.loose_files.note(file, pieces)?;
        }
        Ok(())
    }

    /// Returns up to which size this node has appended its draft (the local copy of an open file) with this stamp, or
    /// `None` if it has appended nothing of it. A retry continues from there.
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
        let index = (entry.size / PIECE_BYTES) as usize;
        let mut tail = self.pieces.read(pieces.get(index).copied().unwrap_or(HOLE))?;
        tail.resize((entry.size % PIECE_BYTES) as usize, 0);
        tail.extend(bytes);
        pieces.truncate(index);
        for piece in tail.chunks(PIECE_BYTES as usize) {
            pieces.push(self.pieces.store(&Piece::new(piece.to_vec()))?);
        }
        self.note_appended(entry.id, stamp, draft_size)?;
        entry.stamp = stamp;
        self.set(entry, &pieces, entry.size + bytes.len() as u64)
    }

    /// Stores a version as a separate file in `lost+found`, and returns its new path. That repeats the directories of
    /// `path`, the file's own path. `owner` owns these directories, and nobody else may enter them. The name depends
    /// only on the version, so a retry makes no second copy.
    pub fn set_aside(
        &self,
        version: &Entry,
        pieces: &[PieceId],
        path: &[u8],
        owner: Permissions,
    ) -> Result<String> {
        let permissions = Permissions { mode: libc::S_IFDIR | 0o700, ..owner };
        let (directories, name) =
            path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1));
        let end = &name[name.len().saturating_sub(200)..];
        let name = [format!("{:016x}-", version.stamp ^ version.version).as_bytes(), end].concat();
        // The path may be too long, or somebody's file may have the name of one of the directories.
        let within = join(ASIDE, directories);
        let places = [&within[..], ASIDE]
            .into_iter()
            .filter(|place| place.len() + name.len() < PATH_BYTES_MAX);
        let directory = places
            .map(|place| self.entries.make_directories(place, permissions))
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
        let Some(aside) = self.entries.child(ROOT, ASIDE)? else { return Ok(false) };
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
        let query =
            "SELECT id FROM entries WHERE id > ? AND mode & 61440 = 32768 ORDER BY id LIMIT ?";
        let files: Vec<FileId> = self.transaction.rows(query, [after, count], |row| row.get(0))?;
        let mut paths = Vec::new();
        for file in &files {
            let bases =
                self.entries.pieces(*file)?.into_iter().map(|id| Ok(self.pieces.unpatched(id)?.0));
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
        let piece = tables.pieces().store(&Piece::new(vec![1])).unwrap();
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
