//! The extended attributes of the entries (xattr(7)).

use rusqlite::params;

use super::entries::Entries;
use super::entry::{Entry, FileId};
use super::transaction::Transaction;
use crate::error::FileError::{self, Errno};
use crate::error::Result;

/// The limit for all names and values of one entry together.
const BYTES_MAX: i64 = 128 << 10;
/// The limit for the names alone, because the kernel lists no more than this (`XATTR_LIST_MAX`).
const NAMES_BYTES_MAX: i64 = 64 << 10;

/// The table `xattrs`.
pub struct Xattrs<'a> {
    transaction: &'a Transaction<'a>,
    entries: Entries<'a>,
}

impl<'a> Xattrs<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction, entries: Entries::new(transaction) }
    }

    pub fn get(&self, file: FileId, name: &[u8]) -> Result<Option<Vec<u8>>> {
        self.transaction
            .value("SELECT value FROM xattrs WHERE file = ? AND name = ?", params![file, name])
    }

    /// Returns the attributes of an entry, each as its name and its value.
    pub fn all(&self, file: FileId) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.transaction
            .rows("SELECT name, value FROM xattrs WHERE file = ?", [file], |row| row.try_into())
    }

    /// Sets an attribute, or removes it if `value` is `None`. With `must_exist`, it fails unless the attribute exists
    /// (`Some(true)`), or unless it does not (`Some(false)`).
    pub fn set(
        &self,
        entry: &mut Entry,
        (name, value): (&[u8], Option<&[u8]>),
        must_exist: Option<bool>,
    ) -> Result<()> {
        match (must_exist, self.get(entry.id, name)?.is_some()) {
            (Some(true), false) => return Err(Errno(libc::ENODATA)),
            (Some(false), true) => return Err(Errno(libc::EEXIST)),
            _ => {}
        }
        match value {
            Some(value) => self
                .transaction
                .run("REPLACE INTO xattrs VALUES (?, ?, ?)", params![entry.id, name, value])?,
            None => self
                .transaction
                .run("DELETE FROM xattrs WHERE file = ? AND name = ?", params![entry.id, name])?,
        };
        let query = "SELECT total(length(name) + length(value)) > ? OR total(length(name) + 1) > ? FROM xattrs WHERE file = ?";
        if self.transaction.value(query, [BYTES_MAX, NAMES_BYTES_MAX, entry.id])? == Some(true) {
            let why =
                format!("the extended attributes of a file have at most {} KiB", BYTES_MAX >> 10);
            return Err(FileError::refused(libc::ENOSPC, why));
        }
        self.entries.update(entry)
    }
}

#[cfg(test)]
mod tests {
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};

    #[test]
    fn an_attribute_is_set_only_under_its_condition_and_within_the_limit() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let mut file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        let id = file.id;
        let mut errno = |value: &[u8], must_exist| {
            let set = tables.xattrs().set(&mut file, (b"user.a", Some(value)), must_exist);
            set.err().map(|error| error.errno())
        };
        assert_eq!(errno(b"1", Some(true)), Some(libc::ENODATA));
        assert_eq!(errno(b"2", Some(false)), None);
        assert_eq!(errno(b"3", Some(false)), Some(libc::EEXIST));
        assert_eq!(tables.xattrs().get(id, b"user.a").unwrap().unwrap(), b"2");
        assert_eq!(errno(&vec![1; 128 << 10], None), Some(libc::ENOSPC));
    }
}
