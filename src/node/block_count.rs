//! Counts which blocks of its large files a stopped node has.

use std::fs::{self, File};
use std::io;

use serde::Serialize;

use super::data_directory::{BLOCKS, DataDirectory};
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

/// Counts the blocks on a stopped node's disk. `in_log` is the checksum that the tree has at the end of the node's log.
pub fn count_blocks(directory: &DataDirectory, in_log: Checksum) -> BlockCount {
    let store = BlockStore::new(directory.part(BLOCKS));
    match used_blocks(directory) {
        Ok((rows, checksum)) => {
            let blocks = || rows.iter().map(|(_, block)| block);
            BlockCount::Counted {
                bytes: blocks().map(|block| block.bytes).sum(),
                missing_bytes: blocks().filter(|one| !store.has(one)).map(|one| one.bytes).sum(),
                is_complete: checksum == in_log,
            }
        }
        Err(error) => BlockCount::Unknown { why: error.to_string() },
    }
}

/// The blocks that the tree on this disk uses, and the checksum of that tree.
fn used_blocks(directory: &DataDirectory) -> io::Result<(Vec<(i64, Block)>, Checksum)> {
    let all = StoppedDatabase::list(&directory.part("dbs")).map_err(io::Error::other)?;
    let tree = all.iter().find(|one| one.record.name == DatabaseName::of_tree());
    let tree = tree.ok_or_else(|| io::Error::other("the list of the files is only in its log"))?;
    let file = tree.open_with_wal().map_err(io::Error::other)?;
    let checksum = file.checksum().map_err(io::Error::other)?;
    if file.wal_end() == 0 {
        return Ok((TreeCopy::used_blocks(&tree.path())?, checksum));
    }
    // The node was killed. SQLite does not find the WAL under the daemon's name for it, so it reads a copy.
    let copy = directory.part("tree-copy");
    let copied = io::copy(&mut file.reader(), &mut File::create(&copy)?);
    let rows = copied.and_then(|_| TreeCopy::used_blocks(&copy));
    fs::remove_file(&copy)?;
    Ok((rows?, checksum))
}
