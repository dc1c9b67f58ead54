//! The blocks in a target. Each one is stored once, for all lines of the tree.

use std::collections::BTreeSet;
use std::io::Cursor;

use super::history::LineRecord;
use super::record::RECORD_BYTES_MAX;
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::DatabaseName;
use litefs_py_blocks::{Block, BlockId, Content, PIECE_BYTES};

fn directory() -> String {
    format!("{}/blocks", DatabaseName::TREE)
}

fn path_of(name: &str) -> String {
    format!("{}/{name}", directory())
}

/// The name of an encrypted block does not show its hash, by which somebody could confirm a guess of its content.
pub fn block_name(target: &Target, block: &Block) -> String {
    target
        .disguise(&block.file_name())
        .map_or_else(|| block.file_name(), |tag| format!("{:016x}-{tag}", block.id))
}

/// The names of all blocks in the target.
pub fn stored_blocks(target: &Target) -> Result<BTreeSet<String>, BackupError> {
    let names = target.storage.list(&directory(), "")?;
    Ok(names.into_iter().filter(|name| Block::id_in(name).is_some()).collect())
}

/// An encrypted block is padded, so that its size says little about its file.
pub fn put_block(
    target: &Target,
    block: &Block,
    content: &Content,
    time_ms: i64,
) -> Result<(), BackupError> {
    let path = path_of(&block_name(target, block));
    let mut bytes = content.chunks.concat();
    if target.is_encrypted() {
        bytes.resize(block.bytes.next_multiple_of(PIECE_BYTES) as usize, 0);
        bytes = target.seal(&path, &bytes)?;
    }
    target.storage.put(&path, &mut Cursor::new(bytes), time_ms)
}

/// Fails with `Damaged` if the block is gone, or does not have its hash.
pub fn read_block(target: &Target, block: &Block) -> Result<Content, BackupError> {
    let path = path_of(&block_name(target, block));
    let mut bytes = target.read_all(&path, block.bytes.next_multiple_of(PIECE_BYTES))?;
    bytes.truncate(block.bytes as usize);
    let content = Content::of_bytes(bytes);
    if content.sha256 != block.sha256 {
        return Err(BackupError::Damaged {
            place: target.place(&path),
            why: "its hash is wrong".into(),
        });
    }
    Ok(content)
}

/// Reads a block of which only the name is known. That has a part of its hash, unless the cipher checks the content.
pub fn check_stored_block(target: &Target, name: &str) -> Result<(), BackupError> {
    // An upload to a directory has a longer name until it is complete.
    let is_complete = name.split_once('-').is_some_and(|(_, tag)| tag.len() == 32);
    let Some(id) = Block::id_in(name).filter(|_| is_complete) else { return Ok(()) };
    let path = path_of(name);
    let content = match target.read_all(&path, RECORD_BYTES_MAX) {
        // It has expired since it was listed.
        Err(error) if error.is_damage() && !target.has(&path)? => return Ok(()),
        bytes => Content::of_bytes(bytes?),
    };
    let block = Block { id, sha256: content.sha256, bytes: content.bytes() };
    if target.is_encrypted() || block.file_name() == name {
        return Ok(());
    }
    Err(BackupError::Damaged { place: target.place(&path), why: "its hash is wrong".into() })
}

pub fn missing_block(target: &Target, block: &Block) -> BackupError {
    let place = target.place(&path_of(&block_name(target, block)));
    BackupError::Damaged { place, why: "it is gone".into() }
}

pub fn remove_blocks(target: &Target, names: &[String]) -> Result<(), BackupError> {
    target.storage.remove(&names.iter().map(|name| path_of(name)).collect::<Vec<_>>())
}

/// The blocks that the tree had when one of its lines began, or in a kept state. The file has 8 bytes for each number, big-endian.
pub struct FirstBlocks {
    /// All later blocks have higher ids.
    pub last_number: i64,
    /// Sorted.
    pub ids: Vec<BlockId>,
}

impl FirstBlocks {
    pub fn path(line: &LineRecord) -> String {
        format!("{}/blocks", line.directory(&DatabaseName::of_tree()))
    }

    pub fn put(&self, target: &Target, path: &str, time_ms: i64) -> Result<(), BackupError> {
        let numbers = [&self.last_number].into_iter().chain(&self.ids);
        let bytes: Vec<u8> = numbers.flat_map(|n| n.to_be_bytes()).collect();
        let hash = Content::of_bytes(bytes.clone()).sha256;
        let sealed = target.seal(path, &[&hash[..], &bytes].concat())?;
        target.storage.put(path, &mut Cursor::new(sealed), time_ms)
    }

    /// The file begins with the SHA-256 of its numbers, because a damaged list would cost blocks.
    pub fn read(target: &Target, path: &str) -> Result<Self, BackupError> {
        let mut hash = target.read_all(path, RECORD_BYTES_MAX)?;
        let bytes = hash.split_off(hash.len().min(32));
        let mut numbers = bytes.as_chunks().0.iter().copied().map(i64::from_be_bytes);
        match numbers.next().filter(|_| Content::of_bytes(bytes.clone()).sha256 == hash[..]) {
            Some(last_number) => Ok(Self { last_number, ids: numbers.collect() }),
            None => Err(target.damaged(path, "its hash is wrong")),
        }
    }

    /// Whether some state of the line may use this block. Rule 69: it then stays, also when an older line expires.
    pub fn may_need(&self, id: BlockId) -> bool {
        id > self.last_number || self.ids.binary_search(&id).is_ok()
    }
}
