//! Reads an export or a restore of the tree, without any node.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags};

use super::error::{FileError, Result};
use super::tables::{Entry, PIECE_BYTES, PieceId, ROOT, Tables};
use crate::store::{immutable_uri, read_or_zeros};

pub(super) fn write_out(
    file: &File,
    size: u64,
    pieces: &[PieceId],
    read: impl Fn(PieceId) -> Result<Vec<u8>>,
) -> Result<()> {
    for (index, id) in (0..).zip(pieces) {
        file.write_all_at(&read(*id)?, index * PIECE_BYTES)?;
    }
    Ok(file.set_len(size)?)
}

pub struct TreeCopy(Connection);

impl TreeCopy {
    pub fn open(path: &Path) -> Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
        let copy = Self(Connection::open_with_flags(immutable_uri(path), flags)?);
        copy.tables().check_format()?;
        Ok(copy)
    }

    fn tables(&self) -> Tables<'_> {
        Tables::new(&self.0, 0, 0)
    }

    /// `path` is relative to the top folder.
    pub fn entry(&self, path: &Path) -> Result<Option<Entry>> {
        self.tables().at(path.as_os_str().as_bytes())
    }

    /// All that lies in a folder and in the folders below it, each folder before its content.
    pub fn below(&self, folder: &Path) -> Result<Vec<(PathBuf, Entry)>> {
        let is_top = folder.as_os_str().is_empty();
        let id = if is_top { Some(ROOT) } else { self.entry(folder)?.map(|entry| entry.id) };
        let (mut waiting, mut found) =
            (Vec::from_iter(id.map(|id| (id, folder.to_owned()))), Vec::new());
        while let Some((id, folder)) = waiting.pop() {
            for entry in self.tables().children(id)? {
                // Whoever writes these paths relies on it that none leads out of the folder.
                let is_no_name =
                    entry.name.contains(&b'/') || matches!(&entry.name[..], b"" | b"." | b"..");
                if is_no_name || entry.id == ROOT {
                    let why = "it is damaged: an entry lies outside of its folder";
                    return Err(FileError::refused(libc::EINVAL, why));
                }
                let path = folder.join(OsStr::from_bytes(&entry.name));
                if entry.is_folder() {
                    waiting.push((entry.id, path.clone()));
                }
                found.push((path, entry));
            }
        }
        Ok(found)
    }

    pub fn link_target(&self, link: &Entry) -> Result<PathBuf> {
        Ok(OsStr::from_bytes(&self.tables().content(link.id)?).into())
    }

    /// Writes the content of a file into an empty one.
    pub fn write(&self, entry: &Entry, file: &File) -> Result<()> {
        let tables = self.tables();
        write_out(file, entry.size, &tables.pieces(entry.id)?, |id| tables.piece(id))
    }

    pub fn begins_with(&self, entry: &Entry, bytes: &[u8]) -> Result<bool> {
        let tables = self.tables();
        let first = tables.pieces(entry.id)?.first().map(|id| tables.piece(*id)).transpose()?;
        Ok(first.is_some_and(|first| first.starts_with(bytes)))
    }

    /// Whether a file of the same size has the same content.
    pub fn is_equal(&self, entry: &Entry, file: &File) -> Result<bool> {
        let (tables, mut theirs) = (self.tables(), Vec::new());
        let mut pieces = tables.pieces(entry.id)?.into_iter();
        for offset in (0..entry.size).step_by(PIECE_BYTES as usize) {
            let mut ours =
                pieces.next().map(|id| tables.piece(id)).transpose()?.unwrap_or_default();
            ours.resize(PIECE_BYTES.min(entry.size - offset) as usize, 0);
            theirs.resize(ours.len(), 0);
            read_or_zeros(file, &mut theirs, offset)?;
            if ours != theirs {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
