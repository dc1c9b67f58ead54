//! What the leader tidies in the tables: free pages, and files whose content should be in blocks.

use super::entries::FileId;
use super::schema::Tables;
use crate::error::Result;
use litefs_py_blocks::PIECE_BYTES;

/// How many entries one transaction examines.
const ROWS_AT_ONCE: i64 = 1024;

/// The tree keeps this many free pages for its next changes, and one transaction gives this many back.
const FREE_PAGES_MAX: i64 = 256;
const VACUUM_PAGES: i64 = 128;

impl Tables<'_> {
    /// SQLite answers some pragmas when it compiles them, so the statement is not cached.
    fn pragma(&self, name: &str) -> Result<i64> {
        Ok(self.sql.pragma_query_value(None, name, |row| row.get(0))?)
    }

    /// Whether the tree can give free pages back. One that began in format 1 cannot until it is rebuilt.
    pub fn can_shrink(&self) -> Result<bool> {
        Ok(self.pragma("auto_vacuum")? != 0)
    }

    pub fn has_pages_to_give_back(&self) -> Result<bool> {
        Ok(self.can_shrink()? && self.pragma("freelist_count")? > FREE_PAGES_MAX)
    }

    pub fn give_pages_back(&self) -> Result<()> {
        // It frees one page for each row that is read.
        self.rows(&format!("PRAGMA incremental_vacuum({VACUUM_PAGES})"), [], |_| Ok(())).map(drop)
    }

    /// The size of the tree without its free pages.
    pub fn used_bytes(&self) -> Result<u64> {
        let pages = self.pragma("page_count")? - self.pragma("freelist_count")?;
        Ok((pages * self.pragma("page_size")?).cast_unsigned())
    }

    /// Writes the tree anew, without free pages. It needs a transaction of its own, because
    /// SQLite cannot run VACUUM within one.
    pub fn rebuild(&self) -> Result<()> {
        Ok(self.sql.execute_batch("COMMIT; PRAGMA auto_vacuum = INCREMENTAL; VACUUM; BEGIN")?)
    }

    /// About how much of the tree is pieces that wait for their expiry.
    pub fn unused_bytes(&self) -> Result<u64> {
        let count = self.value::<i64>("SELECT count(*) FROM pieces WHERE uses = 0", [])?;
        Ok(count.unwrap_or(0).cast_unsigned() * PIECE_BYTES)
    }

    /// The first file after this one that has a range to be packed now.
    pub fn next_loose_file(&self, after: FileId) -> Result<Option<FileId>> {
        let query =
            "SELECT file FROM loose_files WHERE file > ? AND due_ns <= ? ORDER BY file LIMIT 1";
        self.value(query, [after, self.now_ns])
    }

    /// The files of format 1 with ids up to this one have not been examined yet. It is 0 if there are none.
    pub fn unexamined_up_to(&self) -> Result<FileId> {
        Ok(self.value("SELECT unexamined_up_to FROM block_totals", [])?.unwrap_or(0))
    }

    /// Lists some more of the large files of format 1 in `loose_files`. Their `due_ns` is 0.
    pub fn examine_old_files(&self) -> Result<()> {
        let entries = self.entries(
            "id <= ? ORDER BY id DESC LIMIT ?",
            [self.unexamined_up_to()?, ROWS_AT_ONCE],
        )?;
        for entry in entries.iter().filter(|entry| entry.is_file() && entry.size > PIECE_BYTES) {
            self.note_looseness(entry.id, &self.pieces(entry.id)?)?;
            self.run("UPDATE loose_files SET due_ns = 0 WHERE file = ?", [entry.id])?;
        }
        let rest = entries.last().map_or(0, |entry| entry.id - 1);
        self.run("UPDATE block_totals SET unexamined_up_to = ?", [rest]).map(drop)
    }

    /// How many files of format 1 are known to wait for their move into blocks.
    pub fn old_loose_files(&self) -> Result<u64> {
        let count = self.value::<i64>("SELECT count(*) FROM loose_files WHERE due_ns = 0", [])?;
        Ok(count.unwrap_or(0).cast_unsigned())
    }

    /// The file's old ranges are packed. If it is loose again, that is from later changes.
    pub fn note_packed(&self, file: FileId) -> Result<()> {
        let later = "UPDATE loose_files SET due_ns = ? WHERE file = ?";
        self.run(later, [self.now_ns + self.expiry_ns / 4, file]).map(drop)
    }
}
