//! Reads the files in an export or a backup of the tree, without any node. The commands that restore or unpack use it.
//!
//! The *tree* is the SQLite database of all directories and ordinary files of the mount. A file's content is a list of
//! *pieces* of 64 KiB. Each piece is a hole, a row of the tree, a part of a *block* (a separate file of up to 4 MiB),
//! or a *patch* (the differences from another piece). [`TreeCopy`] opens the database read-only, and gets blocks from a
//! [`BlockSource`]. [`Extent`]s let a restore handle a file block by block.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags};

use super::error::{FileError, Result};
use super::old_formats;
use super::tables::{
    Entry, HOLE, PIECE_BYTES, Patch, PieceId, ROOT, Tables, Transaction, block_of,
};
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_store::immutable_uri;

/// Writes these pieces into an empty file, keeping the holes, and sets its size. `read` returns the bytes of a piece.
pub(super) fn write_out(
    file: &File,
    size: u64,
    pieces: &[PieceId],
    read: impl Fn(PieceId) -> Result<Vec<u8>>,
) -> Result<()> {
    for (index, id) in (0..).zip(pieces).filter(|(_, id)| **id != HOLE) {
        file.write_all_at(&read(*id)?, index * PIECE_BYTES)?;
    }
    Ok(file.set_len(size)?)
}

/// Where a copy of the tree gets its blocks from.
pub type BlockSource = Box<dyn Fn(&Block) -> std::result::Result<Content, BlockError>>;

/// An open, read-only copy of the tree.
pub struct TreeCopy {
    sql: Connection,
    source: BlockSource,
    /// The last two blocks that were read. The pieces of a range may alternate between blocks.
    recent: RefCell<Vec<Content>>,
}

impl TreeCopy {
    /// Opens the SQLite file at `path`. One with an old schema is made to look like a current one, without being
    /// changed.
    pub fn open(path: &Path, source: BlockSource) -> Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
        let sql = Connection::open_with_flags(immutable_uri(path), flags)?;
        old_formats::tree::view_as_current_schema(&sql)?;
        Ok(Self { sql, source, recent: RefCell::default() })
    }

    /// Returns the blocks that the files in the copy at `path` use, in the order of their first use, each with its
    /// number in that order. It reads no block.
    pub fn used_blocks(path: &Path) -> std::io::Result<Vec<(i64, Block)>> {
        let copy = Self::open(path, Box::new(|block| Err(BlockError::Missing(*block))));
        copy.and_then(|copy| copy.tables().blocks().used()).map_err(std::io::Error::other)
    }

    /// Returns the tables for queries that read no block.
    fn tables(&self) -> Tables<'_> {
        // The acting node and its time matter only for writes.
        let (node, now_ns) = (0, 0);
        Tables::new(&self.sql, node, now_ns)
    }

    /// Returns the bytes of a piece, wherever they are stored.
    fn piece(&self, id: PieceId) -> Result<Vec<u8>> {
        let read_block = |block: &Block, index| -> std::result::Result<Vec<u8>, BlockError> {
            let mut recent = self.recent.borrow_mut();
            let cached = recent.iter().position(|content| content.sha256 == block.sha256);
            let content = match cached {
                Some(position) => recent.remove(position),
                None => (self.source)(block)?,
            };
            let piece = content.piece(index).to_vec();
            recent.insert(0, content);
            recent.truncate(2);
            Ok(piece)
        };
        let (node, now_ns) = (0, 0);
        Tables::from_transaction(
            Transaction::new(&self.sql, node, now_ns).with_block_reader(&read_block),
        )
        .pieces()
        .read(id)
    }

    /// Returns the extended attributes of an entry, each as its name and its value.
    pub fn xattrs(&self, entry: &Entry) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.tables().xattrs().all(entry.id)
    }

    /// Returns the entry at `path`, which is relative to the root directory.
    pub fn entry(&self, path: &Path) -> Result<Option<Entry>> {
        self.tables().entries().at(path.as_os_str().as_bytes())
    }

    /// Returns all that lies in and below a directory, with its paths. Each directory comes before its content.
    pub fn below(&self, directory: &Path) -> Result<Vec<(PathBuf, Entry)>> {
        let is_top = directory.as_os_str().is_empty();
        let id = if is_top { Some(ROOT) } else { self.entry(directory)?.map(|entry| entry.id) };
        let mut waiting = Vec::from_iter(id.map(|id| (id, directory.to_owned())));
        let mut found = Vec::new();
        while let Some((id, directory)) = waiting.pop() {
            for entry in self.tables().entries().children(id)? {
                // A restore writes to these paths, so none of them may lead out of the directory.
                let is_invalid_name =
                    entry.name.contains(&b'/') || matches!(&entry.name[..], b"" | b"." | b"..");
                if is_invalid_name || entry.id == ROOT {
                    let why = "it is damaged: an entry lies outside of its directory";
                    return Err(FileError::refused(libc::EINVAL, why));
                }
                let path = directory.join(OsStr::from_bytes(&entry.name));
                if entry.is_directory() {
                    waiting.push((entry.id, path.clone()));
                }
                found.push((path, entry));
            }
        }
        Ok(found)
    }

    pub fn link_target(&self, link: &Entry) -> Result<PathBuf> {
        Ok(OsStr::from_bytes(&self.tables().entries().content(link.id)?).into())
    }

    /// Writes the content of a file into an empty one.
    pub fn write(&self, entry: &Entry, file: &File) -> Result<()> {
        write_out(file, entry.size, &self.tables().entries().pieces(entry.id)?, |id| self.piece(id))
    }

    /// Whether the content of a file begins with these bytes, which must fit into one piece.
    pub fn begins_with(&self, entry: &Entry, bytes: &[u8]) -> Result<bool> {
        let pieces = self.tables().entries().pieces(entry.id)?;
        let Some(first) = pieces.first() else { return Ok(false) };
        Ok(self.piece(*first)?.starts_with(bytes))
    }

    /// Returns the extents of a file in order, without its holes. Other kinds of entries have none.
    pub fn extents(&self, entry: &Entry) -> Result<Vec<Extent>> {
        let tables = self.tables();
        let mut extents = Vec::new();
        let mut offset = 0;
        let pieces = if entry.is_file() { tables.entries().pieces(entry.id)? } else { Vec::new() };
        // A run is a series of consecutive pieces of one block, a series of holes, or any other single piece.
        // `block_of` gives the id of a piece's block and the piece's index in it, or `None` if the piece is not a part
        // of a block.
        let follows = |a: &PieceId, b: &PieceId| match block_of(*a) {
            Some((block, index)) => block_of(*b) == Some((block, index + 1)),
            None => *a == HOLE && *b == HOLE,
        };
        for run in pieces.chunk_by(follows) {
            let first = run[0];
            let len = (run.len() as u64 * PIECE_BYTES).min(entry.size - offset);
            if first != HOLE && len > 0 {
                // If the piece is a patch, `base` is the piece that it is based on.
                let (base, patches) = tables.pieces().chain_of(first)?;
                let block = match block_of(base) {
                    Some((id, _)) => Some(tables.blocks().get(id)?.ok_or(FileError::PieceGone)?),
                    None => None,
                };
                extents.push(Extent { offset, len, block, first: base, patches });
            }
            offset += len;
        }
        Ok(extents)
    }

    /// Returns the bytes of an extent.
    pub fn read(&self, extent: &Extent) -> Result<Vec<u8>> {
        if let Some(block) = &extent.block {
            return Ok(extent.cut_from(&(self.source)(block)?));
        }
        Ok(extent.finish(self.piece(extent.first)?))
    }
}

/// A stretch of a file whose bytes are stored together: one piece in the tree, consecutive pieces of one block, or one
/// of these pieces with its patches.
#[derive(Debug, Clone)]
pub struct Extent {
    pub offset: u64,
    pub len: u64,
    /// The block that has the bytes, or `None` if they are not in a block.
    pub block: Option<Block>,
    /// The first piece, without its patches.
    pub(super) first: PieceId,
    pub(super) patches: Vec<Patch>,
}

impl Extent {
    pub fn end(&self) -> u64 {
        self.offset + self.len
    }

    /// The index of the first piece in its block.
    fn index(&self) -> usize {
        block_of(self.first).map_or(0, |(_, index)| index)
    }

    /// Reads the bytes that a local file has at the extent's offset.
    pub fn read_from(&self, file: &File) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len as usize];
        file.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }

    /// Returns the bytes of the extent, given the content of its block. Zeros follow the end of a block.
    pub fn cut_from(&self, content: &Content) -> Vec<u8> {
        let indices = (self.index()..).take(self.len.div_ceil(PIECE_BYTES) as usize);
        self.finish(indices.map(|index| content.piece(index)).collect::<Vec<_>>().concat())
    }

    /// Applies the extent's patches to the stored `bytes`, and pads or cuts the result to the extent's length.
    pub(super) fn finish(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        self.patches.iter().for_each(|patch| patch.apply_to(&mut bytes));
        bytes.resize(self.len as usize, 0);
        bytes
    }

    /// Whether these bytes have the hash of the extent's block, which compares them without a download. `None` means
    /// that the hash cannot tell, because the extent is not exactly one block.
    pub fn matches_block_hash(&self, bytes: &[u8]) -> Option<bool> {
        let block = self.block.filter(|block| {
            self.index() == 0 && self.len == block.bytes && self.patches.is_empty()
        })?;
        Some(Content::from_bytes(bytes.to_vec()).sha256 == block.sha256)
    }
}
