//! Reads an export or a restore of the tree, without any node.

use std::cell::RefCell;
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rusqlite::{Connection, OpenFlags};

use super::error::{FileError, Result};
use super::extent::Extent;
use super::old_formats;
use super::tables::{Entry, HOLE, PIECE_BYTES, PieceId, ROOT, Tables, Transaction, block_of};
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_store::immutable_uri;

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

pub struct TreeCopy {
    sql: Connection,
    source: BlockSource,
    /// The last two blocks that were read. The pieces of a range may alternate between blocks.
    recent: RefCell<Vec<Content>>,
}

impl TreeCopy {
    pub fn open(path: &Path, source: BlockSource) -> Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
        let sql = Connection::open_with_flags(immutable_uri(path), flags)?;
        old_formats::tree::show_as_raised(&sql)?;
        Ok(Self { sql, source, recent: RefCell::default() })
    }

    /// The blocks that the files of a copy use, each with the number of its publication, in that order.
    pub fn used_blocks(path: &Path) -> std::io::Result<Vec<(i64, Block)>> {
        let copy = Self::open(path, Box::new(|block| Err(BlockError::Missing(*block))));
        copy.and_then(|copy| copy.tables().blocks().used()).map_err(std::io::Error::other)
    }

    fn tables(&self) -> Tables<'_> {
        Tables::new(&self.sql, 0, 0)
    }

    fn piece(&self, id: PieceId) -> Result<Vec<u8>> {
        let read_block = |block: &Block, index| {
            let mut recent = self.recent.borrow_mut();
            let known = recent.iter().position(|content| content.sha256 == block.sha256);
            let content = known.map_or_else(|| (self.source)(block), |at| Ok(recent.remove(at)))?;
            let piece = content.piece(index).to_vec();
            recent.insert(0, content);
            recent.truncate(2);
            Ok(piece)
        };
        Tables::of(Transaction::new(&self.sql, 0, 0).with_block_reader(&read_block))
            .pieces()
            .read(id)
    }

    /// Each name with its value.
    pub fn xattrs(&self, entry: &Entry) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.tables().xattrs().all(entry.id)
    }

    /// `path` is relative to the root directory.
    pub fn entry(&self, path: &Path) -> Result<Option<Entry>> {
        self.tables().entries().at(path.as_os_str().as_bytes())
    }

    /// All that lies in a directory and in the directories below it, each directory before its content.
    pub fn below(&self, directory: &Path) -> Result<Vec<(PathBuf, Entry)>> {
        let is_top = directory.as_os_str().is_empty();
        let id = if is_top { Some(ROOT) } else { self.entry(directory)?.map(|entry| entry.id) };
        let mut waiting = Vec::from_iter(id.map(|id| (id, directory.to_owned())));
        let mut found = Vec::new();
        while let Some((id, directory)) = waiting.pop() {
            for entry in self.tables().entries().children(id)? {
                // Whoever writes these paths relies on none of them leading out of the directory.
                let is_no_name =
                    entry.name.contains(&b'/') || matches!(&entry.name[..], b"" | b"." | b"..");
                if is_no_name || entry.id == ROOT {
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

    pub fn begins_with(&self, entry: &Entry, bytes: &[u8]) -> Result<bool> {
        let first = self
            .tables()
            .entries()
            .pieces(entry.id)?
            .first()
            .map(|id| self.piece(*id))
            .transpose()?;
        Ok(first.is_some_and(|first| first.starts_with(bytes)))
    }

    /// All of a file but its holes, in order. Other kinds of entries have no extents.
    pub fn extents(&self, entry: &Entry) -> Result<Vec<Extent>> {
        let tables = self.tables();
        let mut extents = Vec::new();
        let mut offset = 0;
        let pieces = if entry.is_file() { tables.entries().pieces(entry.id)? } else { Vec::new() };
        let follows = |a: &PieceId, b: &PieceId| match block_of(*a) {
            Some((block, index)) => block_of(*b) == Some((block, index + 1)),
            None => *a == HOLE && *b == HOLE,
        };
        for run in pieces.chunk_by(follows) {
            let first = run[0];
            let len = (run.len() as u64 * PIECE_BYTES).min(entry.size - offset);
            if first != HOLE && len > 0 {
                let (first, patches) = tables.pieces().unpatched(first)?;
                let block = block_of(first)
                    .map(|(id, _)| tables.blocks().get(id)?.ok_or(FileError::PieceGone));
                extents.push(Extent { offset, len, block: block.transpose()?, first, patches });
            }
            offset += len;
        }
        Ok(extents)
    }

    pub fn read(&self, extent: &Extent) -> Result<Vec<u8>> {
        if let Some(block) = &extent.block {
            return Ok(extent.cut_from(&(self.source)(block)?));
        }
        Ok(extent.finish(self.piece(extent.first)?))
    }
}
