//! The free pages of the tree, which the leader gives back to the disk.

use super::transaction::Transaction;
use crate::error::Result;

/// The tree keeps this many free pages for its next changes, and one transaction gives this many back.
const FREE_PAGES_MAX: i64 = 256;
const VACUUM_PAGES: i64 = 128;

/// The pages of the SQLite database.
pub struct Pages<'a> {
    transaction: &'a Transaction<'a>,
}

impl<'a> Pages<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction }
    }

    /// SQLite answers some pragmas when it compiles them, so the statement is not cached.
    fn pragma(&self, name: &str) -> Result<i64> {
        Ok(self.transaction.sql().pragma_query_value(None, name, |row| row.get(0))?)
    }

    /// Whether the tree can give free pages back. One that began in format 1 cannot until it is rebuilt.
    pub fn can_shrink(&self) -> Result<bool> {
        Ok(self.pragma("auto_vacuum")? != 0)
    }

    /// The size of the free pages that can be given back.
    pub fn spare_bytes(&self) -> Result<u64> {
        let free = if self.can_shrink()? { self.pragma("freelist_count")? } else { 0 };
        Ok(((free - FREE_PAGES_MAX).max(0) * self.pragma("page_size")?).cast_unsigned())
    }

    pub fn bytes(&self) -> Result<u64> {
        Ok((self.pragma("page_count")? * self.pragma("page_size")?).cast_unsigned())
    }

    pub fn give_back(&self) -> Result<()> {
        // It frees one page for each row that is read.
        self.transaction
            .rows(&format!("PRAGMA incremental_vacuum({VACUUM_PAGES})"), [], |_| Ok(()))
            .map(drop)
    }

    /// The size of the tree without its free pages.
    pub fn used_bytes(&self) -> Result<u64> {
        let pages = self.pragma("page_count")? - self.pragma("freelist_count")?;
        Ok((pages * self.pragma("page_size")?).cast_unsigned())
    }

    /// Writes the tree anew, without free pages. It needs a transaction of its own, because
    /// SQLite cannot run VACUUM within one.
    pub fn rebuild(&self) -> Result<()> {
        Ok(self
            .transaction
            .sql()
            .execute_batch("COMMIT; PRAGMA auto_vacuum = INCREMENTAL; VACUUM; BEGIN")?)
    }
}

#[cfg(test)]
mod tests {
    use crate::tables::fixtures::{on, tree};

    #[test]
    fn many_free_pages_are_given_back() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let fill_and_empty =
            "INSERT INTO piece_bytes VALUES (9, zeroblob(300 * 4096)); DELETE FROM piece_bytes";
        sql.execute_batch(fill_and_empty).unwrap();
        assert!(tables.pages().spare_bytes().unwrap() > 0);
        tables.pages().give_back().unwrap();
        assert_eq!(tables.pages().spare_bytes().unwrap(), 0);
    }
}
