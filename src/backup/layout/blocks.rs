//! Stores and reads *blocks*, the immutable pieces of large files, in a backup *target* (a bucket or a directory).
//!
//! The cluster keeps its ordinary files in one database, the *tree*, which only refers to the blocks. The tree is
//! backed up in *lines*, each a full copy with its later changes, and in *kept states*, the daily, weekly, monthly and
//! named restore points. A block is stored once for all of those. Each line and each kept state has a [`BlockManifest`]
//! that says which blocks it may need.

use std::collections::BTreeSet;
use std::io::Cursor;

use super::json_file::JSON_BYTES_MAX;
use super::lines::LineInfo;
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

/// The name of a block in the target. If that is encrypted, the name does not show the block's hash, by which somebody
/// could confirm a guess of its content.
pub fn block_name(target: &Target, block: &Block) -> String {
    match target.keyed_name(&block.file_name()) {
        // The target has a key, and `tag` is a keyed hash of the plain name.
        Some(tag) => format!("{:016x}-{tag}", block.id),
        None => block.file_name(),
    }
}

/// The names of all blocks in the target.
pub fn stored_blocks(target: &Target) -> Result<BTreeSet<String>, BackupError> {
    let names = target.storage.list(&directory(), "")?;
    Ok(names.into_iter().filter(|name| Block::id_in(name).is_some()).collect())
}

/// Uploads a block. An encrypted one is padded, so that its size says little about its file.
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
    // This removes the padding of an encrypted block.
    bytes.truncate(block.bytes as usize);
    let content = Content::from_bytes(bytes);
    if content.sha256 != block.sha256 {
        return Err(BackupError::Damaged {
            place: target.url_of(&path),
            why: "its hash is wrong".into(),
        });
    }
    Ok(content)
}

/// Reads and checks a block of which only the name is known. The name has a part of the hash, except in an encrypted
/// target, where the cipher authenticates the content.
pub fn check_stored_block(target: &Target, name: &str) -> Result<(), BackupError> {
    // A block's name is its id, a dash and 32 hexadecimal digits. A longer name is that of an unfinished upload to a
    // directory.
    let is_complete = name.split_once('-').is_some_and(|(_, tag)| tag.len() == 32);
    if !is_complete {
        return Ok(());
    }
    let Some(id) = Block::id_in(name) else { return Ok(()) };
    let path = path_of(name);
    // The block's size is not known here, so the generous limit for the backup's JSON files is used.
    let content = match target.read_all(&path, JSON_BYTES_MAX) {
        // It has expired since it was listed.
        Err(error) if error.is_damage() && !target.has(&path)? => return Ok(()),
        bytes => Content::from_bytes(bytes?),
    };
    let block = Block { id, sha256: content.sha256, bytes: content.bytes() };
    if target.is_encrypted() || block.file_name() == name {
        return Ok(());
    }
    Err(BackupError::Damaged { place: target.url_of(&path), why: "its hash is wrong".into() })
}

/// The error for a block that the target should have, and lacks.
pub fn missing_block(target: &Target, block: &Block) -> BackupError {
    let place = target.url_of(&path_of(&block_name(target, block)));
    BackupError::Damaged { place, why: "it is gone".into() }
}

pub fn remove_blocks(target: &Target, names: &[String]) -> Result<(), BackupError> {
    target.storage.remove(&names.iter().map(|name| path_of(name)).collect::<Vec<_>>())
}

/// The blocks that the tree had when one of its lines began, or in a kept state. Its file has a SHA-256, and then 8
/// bytes for `last_number` and for each id, big-endian.
pub struct BlockManifest {
    /// All blocks that were created later have higher ids than this. The line may use any of those too.
    pub last_number: i64,
    /// The ids of the blocks, in ascending order.
    pub ids: Vec<BlockId>,
}

impl BlockManifest {
    /// A manifest of these ids, without any later blocks.
    pub fn exactly(ids: Vec<BlockId>) -> Self {
        Self { last_number: i64::MAX, ids }
    }

    pub fn path(line: &LineInfo) -> String {
        format!("{}/blocks", line.directory(&DatabaseName::tree()))
    }

    pub fn put(&self, target: &Target, path: &str, time_ms: i64) -> Result<(), BackupError> {
        let numbers = [&self.last_number].into_iter().chain(&self.ids);
        let bytes: Vec<u8> = numbers.flat_map(|n| n.to_be_bytes()).collect();
        let hash = Content::from_bytes(bytes.clone()).sha256;
        let sealed = target.seal(path, &[&hash[..], &bytes].concat())?;
        target.storage.put(path, &mut Cursor::new(sealed), time_ms)
    }

    /// Reads the file, and checks its hash, because needed blocks would be removed on the strength of a damaged list.
    pub fn read(target: &Target, path: &str) -> Result<Self, BackupError> {
        let file = target.read_all(path, JSON_BYTES_MAX)?;
        let (hash, bytes) = file.split_at(file.len().min(32));
        let mut numbers = bytes.as_chunks().0.iter().copied().map(i64::from_be_bytes);
        match numbers.next() {
            // `Content` serves only to compute the SHA-256.
            Some(last_number) if Content::from_bytes(bytes.to_vec()).sha256 == hash[..] => {
                Ok(Self { last_number, ids: numbers.collect() })
            }
            _ => Err(target.damaged(path, "its hash is wrong")),
        }
    }

    /// Whether some state of the line may use this block, which then has to stay even when an older line expires.
    pub fn may_need(&self, id: BlockId) -> bool {
        id > self.last_number || self.ids.binary_search(&id).is_ok()
    }
}
