//! The list of the *loose* files, which have so much content in the tree itself that the leader should move it into
//! blocks ([`crate::packing`]). Trees of format 1 had no blocks, so all their large files are added to it.

use super::entries::Entries;
use super::entry::FileId;
use super::layout::{PieceId, RANGE_PIECES, is_loose};
use super::transaction::Transaction;
use crate::error::Result;
use litefs_py_blocks::PIECE_BYTES;

/// How many entries one transaction examines.
const ROWS_AT_ONCE: i64 = 1024;

/// The table `loose_files`, and how far the files of format 1 have been examined for it.
pub struct LooseFiles<'a> {
    transaction: &'a Transaction<'a>,
    entries: Entries<'a>,
}

impl<'a> LooseFiles<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction, entries: Entries::new(transaction) }
    }

    /// Lists a file if these pieces have a loose range, and otherwise takes it off the list. It is due only after a
    /// quarter of the expiry time, so that a range that keeps changing is not packed at once.
    pub(super) fn update_listing(&self, file: FileId, pieces: &[PieceId]) -> Result<()> {
        if pieces.chunks(RANGE_PIECES).any(is_loose) {
            let due_ns = self.transaction.now_ns() + self.transaction.retention_ns() / 4;
            self.transaction
                .run("INSERT OR IGNORE INTO loose_files VALUES (?, ?)", [file, due_ns])
                .map(drop)
        } else {
            self.transaction.run("DELETE FROM loose_files WHERE file = ?", [file]).map(drop)
        }
    }

    pub(super) fn has(&self, file: FileId) -> Result<bool> {
        Ok(self
            .transaction
            .value::<i64>("SELECT 1 FROM loose_files WHERE file = ?", [file])?
            .is_some())
    }

    /// The first file after this one that has a range to be packed now.
    pub fn next_due(&self, after: FileId) -> Result<Option<FileId>> {
        let query =
            "SELECT file FROM loose_files WHERE file > ? AND due_ns <= ? ORDER BY file LIMIT 1";
        self.transaction.value(query, [after, self.transaction.now_ns()])
    }

    /// The files of format 1 with ids up to this one have not been examined yet. It is 0 if there are none.
    pub fn unexamined_up_to(&self) -> Result<FileId> {
        Ok(self.transaction.value("SELECT unexamined_up_to FROM block_totals", [])?.unwrap_or(0))
    }

    /// Lists some more of the large files of format 1 in `loose_files`. Their `due_ns` is 0.
    pub fn examine_old_files(&self) -> Result<()> {
        let entries = self
            .entries
            .select("id <= ? ORDER BY id DESC LIMIT ?", [self.unexamined_up_to()?, ROWS_AT_ONCE])?;
        for entry in entries.iter().filter(|entry| entry.is_file() && entry.size > PIECE_BYTES) {
            self.update_listing(entry.id, &self.entries.pieces(entry.id)?)?;
            self.transaction.run("UPDATE loose_files SET due_ns = 0 WHERE file = ?", [entry.id])?;
        }
        let rest = entries.last().map_or(0, |entry| entry.id - 1);
        self.transaction.run("UPDATE block_totals SET unexamined_up_to = ?", [rest]).map(drop)
    }

    /// How many files of format 1 are known to wait for their move into blocks.
    pub fn count_old(&self) -> Result<u64> {
        let count = self
            .transaction
            .value::<i64>("SELECT count(*) FROM loose_files WHERE due_ns = 0", [])?;
        Ok(count.unwrap_or(0).cast_unsigned())
    }

    /// Notes that the file was packed. If it is still listed, that is from later changes, so it is due later.
    pub fn note_packed(&self, file: FileId) -> Result<()> {
        let later = "UPDATE loose_files SET due_ns = ? WHERE file = ?";
        self.transaction
            .run(later, [self.transaction.now_ns() + self.transaction.retention_ns() / 4, file])
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use crate::tables::fixtures::{on, tree};
    use crate::tables::in_block;

    #[test]
    fn a_loose_file_is_due_after_a_quarter_of_the_expiry_until_it_is_packed() {
        let sql = tree();
        let due_at = |seconds| on(&sql, 1, seconds).loose_files().next_due(0).unwrap();
        on(&sql, 1, 0).loose_files().update_listing(9, &[5, 6]).unwrap();
        assert_eq!([29, 30].map(due_at), [None, Some(9)]);
        on(&sql, 1, 40).loose_files().update_listing(9, &[in_block(7, 0), in_block(7, 1)]).unwrap();
        assert_eq!(due_at(1000), None);
    }
}
