//! A record that this node has made, as its journal stores it.

use std::io;
use std::time::Instant;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::record::Record;

/// This node as the sole writer of a directory, in one epoch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Writer {
    pub directory: String,
    pub epoch: u64,
}

/// When a record reaches a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Promise {
    /// Before its call returns.
    Awaited,
    /// Within 100 ms. Nothing else has its content, which goes to `lost+found` if it is lost.
    Behind,
    /// Rule 86: with the next record. It is the name of a new file, whose draft is published in any case. A sync commits
    /// it at once, so a synced name is never lost.
    Later,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OwnRecord {
    pub writer: Writer,
    pub number: i64,
    pub promise: Promise,
    /// The encoded [`Record`].
    pub bytes: Bytes,
    /// What it changes, so that the other nodes do not show the old state (Rule 49).
    #[serde(skip)]
    pub keys: Vec<u64>,
    /// A commit that was made before it was still pending.
    #[serde(skip)]
    pub follows_commit: bool,
    #[serde(skip, default = "Instant::now")]
    pub made_at: Instant,
}

impl OwnRecord {
    pub fn new(
        writer: Writer,
        record: &Record,
        promise: Promise,
        keys: Vec<u64>,
    ) -> io::Result<Self> {
        let bytes = record.encode()?;
        Ok(Self {
            writer,
            number: record.number,
            promise,
            bytes,
            keys,
            follows_commit: false,
            made_at: Instant::now(),
        })
    }
}
