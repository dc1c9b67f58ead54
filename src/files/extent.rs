//! A stretch of a file whose bytes are stored together: one piece in the tree, or consecutive pieces of one block.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::tables::{PIECE_BYTES, PieceId, block_of};
use litefs_py_blocks::{Block, Content};

#[derive(Debug, Clone, Copy)]
pub struct Extent {
    pub offset: u64,
    pub len: u64,
    pub block: Option<Block>,
    pub(super) first: PieceId,
}

impl Extent {
    pub fn end(&self) -> u64 {
        self.offset + self.len
    }

    /// The index of the first piece in its block.
    fn index(&self) -> usize {
        block_of(self.first).map_or(0, |(_, index)| index)
    }

    /// What a file has at this place.
    pub fn read_from(&self, file: &File) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len as usize];
        file.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }

    /// The bytes of the extent, from the content of its block. Zeros follow the end of a block.
    pub fn cut_from(&self, content: &Content) -> Vec<u8> {
        let indices = (self.index()..).take(self.len.div_ceil(PIECE_BYTES) as usize);
        let mut bytes = indices.map(|index| content.piece(index)).collect::<Vec<_>>().concat();
        bytes.resize(self.len as usize, 0);
        bytes
    }

    /// Whether the hash of the block proves these bytes right. `None`: the extent is not exactly one block.
    pub fn proves(&self, bytes: &[u8]) -> Option<bool> {
        let block = self.block.filter(|block| self.index() == 0 && self.len == block.bytes)?;
        Some(Content::of_bytes(bytes.to_vec()).sha256 == block.sha256)
    }
}
