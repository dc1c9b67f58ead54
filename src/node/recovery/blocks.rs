//! Counts how much of the content of large files a stopped node has, before a cluster is recovered from it.

use std::fs::{self, File};
use std::io;

use serde::Serialize;

use crate::data_directory::{BLOCKS, DataDirectory};
use litefs_py_base::{Checksum, DatabaseName};
use litefs_py_blocks::{Block, BlockStore};
use litefs_py_files::TreeCopy;
use litefs_py_store::StoppedDatabase;

/// How much of the content of large files a stopped node has. That content is stored in blocks beside the tree, the
/// internal database that lists the files.
#[derive(Debug, Clone, Serialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum BlockCount {
    Counted {
        /// The size of the blocks that files use.
        bytes: u64,
        missing_bytes: u64,
        /// If false, the log has later changes of the tree, whose blocks are not counted.
        is_complete: bool,
    },
    Unknown {
        why: String,
    },
}

/// Counts the blocks on a stopped node's disk. `log_checksum` is that of the tree at the end of the node's log.
pub fn count_blocks(directory: &DataDirectory, log_checksum: Checksum) -> BlockCount {
    let store = BlockStore::new(directory.part(BLOCKS));
    match used_blocks(directory) {
        Ok((rows, checksum)) => {
            let blocks = || rows.iter().map(|(_, block)| block);
            BlockCount::Counted {
                bytes: blocks().map(|block| block.bytes).sum(),
                missing_bytes: blocks()
                    .filter(|block| !store.has(block))
                    .map(|block| block.bytes)
                    .sum(),
                is_complete: checksum == log_checksum,
            }
        }
        Err(error) => BlockCount::Unknown { why: error.to_string() },
    }
}

/// The blocks that the tree on this disk uses, and the checksum of that tree.
fn used_blocks(directory: &DataDirectory) -> io::Result<(Vec<(i64, Block)>, Checksum)> {
    let all = StoppedDatabase::list(&directory.part("dbs")).map_err(io::Error::other)?;
    let tree = all.iter().find(|database| database.metadata.name == DatabaseName::tree());
    let tree = tree.ok_or_else(|| io::Error::other("the list of the files is only in its log"))?;
    let file = tree.open_with_wal().map_err(io::Error::other)?;
    let checksum = file.checksum().map_err(io::Error::other)?;
    if file.wal_end() == 0 {
        return Ok((TreeCopy::used_blocks(&tree.path())?, checksum));
    }
    // The WAL has commits, so the node was killed. The daemon stores the WAL under a name that SQLite does not look for.
    // So SQLite gets a temporary copy of the tree that includes the WAL's pages.
    let copy = directory.part("tree-copy");
    let copied = io::copy(&mut file.reader(), &mut File::create(&copy)?);
    let rows = copied.and_then(|_| TreeCopy::used_blocks(&copy));
    fs::remove_file(&copy)?;
    Ok((rows?, checksum))
}
