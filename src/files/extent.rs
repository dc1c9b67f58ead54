//! A stretch of a file whose bytes are stored together: one piece in the tree, consecutive pieces of one block, or one
//! of these pieces with its patches.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::tables::{PIECE_BYTES, Patch, PieceId, block_of};
use litefs_py_blocks::{Block, Content};

#[derive(Debug, Clone)]
pub struct Extent {
    pub offset: u64,
    pub len: u64,
    pub block: Option<Block>,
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

    /// What a file has at this place.
    pub fn read_from(&self, file: &File) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; self.len as usize];
        file.read_exact_at(&mut bytes, self.offset)?;
        Ok(bytes)
    }

    /// The bytes of the extent, from the content of its block. Zeros follow the end of a block.
    pub fn cut_from(&self, content: &Content) -> Vec<u8> {
        let indices = (self.index()..).take(self.len.div_ceil(PIECE_BYTES) as usize);
        self.finish(indices.map(|index| content.piece(index)).collect::<Vec<_>>().concat())
    }

    /// The bytes of the extent, from those that are stored beneath its patches.
    pub(super) fn finish(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        self.patches.iter().for_each(|patch| patch.apply_to(&mut bytes));
        bytes.resize(self.len as usize, 0);
        bytes
    }

    /// Whether the hash of the block proves these bytes right. `None`: the extent is not exactly one block.
    pub fn proves(&self, bytes: &[u8]) -> Option<bool> {
        let block = self.block.filter(|block| {
            self.index() == 0 && self.len == block.bytes && self.patches.is_empty()
        })?;
        Some(Content::of_bytes(bytes.to_vec()).sha256 == block.sha256)
    }
}
