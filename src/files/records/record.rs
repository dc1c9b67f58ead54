//! The types of a *record*: the description of one call's change of the files in an application's directory.
//!
//! An *application* is a service that the cluster runs on one node at a time, for a period called an *epoch*. That node
//! is the sole writer of the application's directory. It replicates each change there as a [`Record`], which every node
//! replays on its *tree*, the SQLite database of all ordinary files. A record that has not reached the Raft log when
//! its epoch ends is *lost*, and never takes effect.
//!
//! [`OwnRecord`] wraps a record with what only its author needs: its [`SoleWriter`] and its [`Durability`].

use std::io;
use std::time::Instant;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::error::{FileError, Result};
use crate::tables::{Action, Tables};

/// One call's change of the tree, as the Raft log has it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// It rises from one record of a node and directory to the next.
    pub number: i64,
    pub time_ns: i64,
    pub actions: Vec<Action>,
}

impl Record {
    pub fn encode(&self) -> io::Result<Bytes> {
        postcard::to_vec(self).map(Bytes::from).map_err(io::Error::other)
    }

    /// Decodes records that follow each other, as they do in an entry of the Raft log. Bytes that cannot be decoded are
    /// taken to come from a later release.
    pub fn decode_all(mut bytes: &[u8]) -> Result<Vec<Self>> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            let (record, rest) = postcard::take_from_bytes(bytes).map_err(|_| {
                FileError::refused(
                    libc::EIO,
                    "a later version has changed files; upgrade litefs-py",
                )
            })?;
            records.push(record);
            bytes = rest;
        }
        Ok(records)
    }

    /// Applies the record of the node `author`, as of the record's time.
    ///
    /// The author has run the same actions successfully, and nobody else changes its directory, so they should succeed
    /// here. If they are refused all the same, that happens on all nodes alike. The record is then skipped, so that it
    /// does not keep them from reading the tree. A local failure, such as one of the disk, is returned.
    pub fn replay(&self, tables: &Tables<'_>, author: i64) -> Result<()> {
        let tables = tables.acting_as(author, self.time_ns);
        let mut applied = Ok(());
        tables.transaction().under_savepoint(|| {
            applied = self.actions.iter().try_for_each(|action| tables.actions().apply(action));
            applied.is_ok()
        })?;
        match applied {
            Err(
                error @ (FileError::Errno(_) | FileError::Refused { .. } | FileError::PieceGone),
            ) => {
                tracing::error!(node = author, number = self.number, %error, "a change of a file does not fit the tree, and is skipped");
                Ok(())
            }
            applied => applied,
        }
    }
}

/// This node as the sole writer of a directory, in one epoch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SoleWriter {
    pub directory: String,
    pub epoch: u64,
}

/// When a record has to reach a quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Durability {
    /// Before its call returns.
    Awaited,
    /// Within 100 ms, while its call returns at once (write-behind). The record is then the only copy of what was
    /// written, so its content goes to `lost+found` if it is lost.
    #[serde(rename = "Behind")]
    WriteBehind,
    /// Together with the next record. This is for the name of a new file, whose content follows soon in any case. An
    /// `fsync` commits the record at once, so a synced name is never lost.
    #[serde(rename = "Later")]
    WithNextRecord,
}

/// A record that this node has made, as it keeps it in memory and in a local file, the *journal*.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OwnRecord {
    pub writer: SoleWriter,
    pub number: i64,
    /// When the record has to reach a quorum.
    #[serde(rename = "promise")]
    pub durability: Durability,
    /// The encoded [`Record`].
    pub bytes: Bytes,
    /// Hashes of the names and files that it changes. The other nodes are told these ahead of the
    /// record, so that their readers wait for it.
    #[serde(skip)]
    pub keys: Vec<u64>,
    /// Whether the record follows a transaction of one of the application's databases that had returned, but had not
    /// reached a quorum. If a reboot destroys that transaction, the record must not take effect either. The journal
    /// stores this flag in a byte of its own.
    #[serde(skip)]
    pub follows_pending_commit: bool,
    #[serde(skip, default = "Instant::now")]
    pub made_at: Instant,
}

impl OwnRecord {
    pub fn new(
        writer: SoleWriter,
        record: &Record,
        durability: Durability,
        keys: Vec<u64>,
    ) -> io::Result<Self> {
        let bytes = record.encode()?;
        Ok(Self {
            writer,
            number: record.number,
            durability,
            bytes,
            keys,
            follows_pending_commit: false,
            made_at: Instant::now(),
        })
    }
}
