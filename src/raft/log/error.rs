//! Why the log cannot be opened.

use std::io;

/// Why the log cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("cannot {what} of the Raft log: {source}")]
    Io { what: &'static str, source: io::Error },
    #[error(
        "the Raft log is damaged: {file} at offset {offset}: {why}; what follows may have been \
         acknowledged, so nothing is dropped: take this node's data from another node"
    )]
    Damaged { file: String, offset: u64, why: String },
    #[error("the Raft log lacks {file}, though later segments are there")]
    Missing { file: String },
    #[error("the Raft log is purged up to entry {purged}, but begins with entry {first}")]
    Hole { purged: u64, first: u64 },
    #[error(
        "{file} of the Raft log is of version {version}, which this program does not know; use \
         the version of litefs-py that wrote it, or a later one"
    )]
    Version { file: String, version: u32 },
}
