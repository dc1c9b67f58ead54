//! [`Block`], which identifies up to 4 MiB of a large file, and [`Content`], which is those bytes in memory.

use bytes::Bytes;
use crc_fast::{CrcAlgorithm, checksum};
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use litefs_py_base::hex;

/// The id of a block's row in the tree, the replicated database of all files. The tree never reuses an id, so the
/// removal of a block is final.
pub type BlockId = i64;

/// The largest size of a block.
pub const BLOCK_BYTES: u64 = 4 << 20;

/// The unit in which a block is read and checked.
pub const PIECE_BYTES: u64 = 64 << 10;

/// The unit in which a block is kept in memory, sent and written.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// The identity of a block: its id, and the hash and the size of its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    pub id: BlockId,
    pub sha256: [u8; 32],
    pub bytes: u64,
}

impl Block {
    /// Returns the name of the block's file. It has a part of the hash, because a restored or recovered cluster gives
    /// out the ids of lost blocks again.
    pub fn file_name(&self) -> String {
        format!("{:016x}-{}", self.id, hex(&self.sha256[..16]))
    }

    /// Returns the id in the name of a block's file, or `None` for any other name.
    pub fn id_in(file_name: &str) -> Option<BlockId> {
        BlockId::from_str_radix(file_name.split_once('-')?.0, 16).ok()
    }

    pub fn pieces(&self) -> usize {
        self.bytes.div_ceil(PIECE_BYTES) as usize
    }
}

/// Returns the checksum of one piece. It also depends on the block and on the piece's index, so that bytes which the
/// disk has misplaced do not pass.
pub(super) fn piece_checksum(sha256: &[u8; 32], index: usize, piece: &[u8]) -> u64 {
    let seed = u64::from_be_bytes(sha256.first_chunk().copied().unwrap_or_default());
    checksum(CrcAlgorithm::Crc64Nvme, piece) ^ seed.wrapping_add(index as u64)
}

/// The bytes of a block, with a checksum for each piece.
#[derive(Debug, Clone)]
pub struct Content {
    pub sha256: [u8; 32],
    /// All but the last one have [`CHUNK_BYTES`].
    pub chunks: Vec<Bytes>,
    pub(super) sums: Vec<u64>,
}

impl Content {
    pub fn new(chunks: Vec<Bytes>) -> Self {
        // On a processor without SHA instructions, ring is twice as fast as the crate sha2.
        let mut hash = Context::new(&SHA256);
        for chunk in &chunks {
            hash.update(chunk);
        }
        let mut sha256 = [0; 32];
        sha256.copy_from_slice(hash.finish().as_ref());
        let mut content = Self { sha256, chunks, sums: Vec::new() };
        content.sums = content.actual_sums().collect();
        content
    }

    // RENAME of_bytes -> from_bytes
    pub fn of_bytes(bytes: Vec<u8>) -> Self {
        Self::new(into_chunks(bytes.into()))
    }

    pub fn bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.len() as u64).sum()
    }

    fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        self.chunks.iter().flat_map(|chunk| chunk.chunks(PIECE_BYTES as usize))
    }

    fn actual_sums(&self) -> impl Iterator<Item = u64> {
        self.pieces().enumerate().map(|(index, piece)| piece_checksum(&self.sha256, index, piece))
    }

    /// Returns the piece with this index, which is empty beyond the end.
    pub fn piece(&self, index: usize) -> &[u8] {
        self.pieces().nth(index).unwrap_or_default()
    }

    /// Whether this is the undamaged content of that block.
    pub fn matches_block(&self, block: &Block) -> bool {
        self.sha256 == block.sha256
            && self.bytes() == block.bytes
            && self.actual_sums().eq(self.sums.iter().copied())
    }
}

pub(super) fn into_chunks(mut bytes: Bytes) -> Vec<Bytes> {
    let next =
        || (!bytes.is_empty()).then(|| bytes.split_to(bytes.len().min(CHUNK_BYTES as usize)));
    std::iter::from_fn(next).collect()
}
