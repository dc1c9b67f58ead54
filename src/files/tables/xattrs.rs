//! The extended attributes of the entries (xattr(7)).

use rusqlite::params;

use super::entries::{Entry, FileId};
use super::schema::Tables;
use crate::error::FileError::{self, Errno};
use crate::error::Result;

/// The names and values of one entry together. The kernel lists no more names than this (`XATTR_LIST_MAX`).
const BYTES_MAX: i64 = 128 << 10;
const NAMES_BYTES_MAX: i64 = 64 << 10;

impl Tables<'_> {
    pub fn xattr(&self, file: FileId, name: &[u8]) -> Result<Option<Vec<u8>>> {
        if !self.has_blocks() {
            return Ok(None);
        }
        self.value("SELECT value FROM xattrs WHERE file = ? AND name = ?", params![file, name])
    }

    /// Each name with its value.
    pub fn xattrs(&self, file: FileId) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        if !self.has_blocks() {
            return Ok(Vec::new());
        }
        self.rows("SELECT name, value FROM xattrs WHERE file = ?", [file], |row| row.try_into())
    }

    /// Without a value it removes the attribute. `must_exist`: it fails unless the attribute is there, or unless it is
    /// not.
    pub fn set_xattr(
        &self,
        entry: &mut Entry,
        (name, value): (&[u8], Option<&[u8]>),
        must_exist: Option<bool>,
    ) -> Result<()> {
        self.require_format_two(libc::EOPNOTSUPP, "extended attributes")?;
        match (must_exist, self.xattr(entry.id, name)?.is_some()) {
            (Some(true), false) => return Err(Errno(libc::ENODATA)),
            (Some(false), true) => return Err(Errno(libc::EEXIST)),
            _ => {}
        }
        match value {
            Some(value) => {
                self.run("REPLACE INTO xattrs VALUES (?, ?, ?)", params![entry.id, name, value])?
            }
            None => {
                self.run("DELETE FROM xattrs WHERE file = ? AND name = ?", params![entry.id, name])?
            }
        };
        let query = "SELECT total(length(name) + length(value)) > ? OR total(length(name) + 1) > ? FROM xattrs WHERE file = ?";
        if self.value(query, [BYTES_MAX, NAMES_BYTES_MAX, entry.id])? == Some(true) {
            let why =
                format!("the extended attributes of a file have at most {} KiB", BYTES_MAX >> 10);
            return Err(FileError::refused(libc::ENOSPC, why));
        }
        self.update(entry)
    }
}
