//! The interface through which the HTTP API imports and exports whole databases.
//!
//! The API calls [`Transfers`], which the replication engine implements. A database is uploaded in pieces, because it
//! may have many gigabytes. If the connection breaks, the upload continues with the next piece. An export is one
//! stream, and has the state of one *position*, which is a transaction number with the checksum of the database after
//! it.
//!
//! The interface also covers the databases that a node has *set aside*. It keeps them for the operator when they are
//! damaged, or have *diverged*, which means that they hold transactions that the cluster does not have.
//!
//! The doc comments of types with `JsonSchema` are the text of the API's reference.

use std::io;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::position_text::{self, PositionText};
use crate::engine::BoxedFuture;
use crate::{DatabaseName, Incarnation, JournalMode, Position};

/// The largest piece of an upload, in bytes.
pub const PIECE_MAX: usize = 8 << 20;

/// The part of a replication engine that imports and exports databases.
///
/// No method hangs: each returns within its `timeout`, or soon if it has none.
pub trait Transfers: Send + Sync {
    /// Begins an upload, or continues an earlier one of the same bytes.
    fn begin_upload(&self, upload: Upload) -> BoxedFuture<'_, Result<Uploaded, TransferError>>;

    /// Adds the next piece, which begins at `offset`. Pieces must come in order.
    fn upload_piece(
        &self,
        id: UploadId,
        offset: u64,
        piece: bytes::Bytes,
    ) -> BoxedFuture<'_, Result<Uploaded, TransferError>>;

    /// Checks an upload that is complete, and creates the database on all nodes in one transaction. Returns `None` if
    /// that is not finished within `timeout`. The caller then calls this again.
    fn finish_upload(
        &self,
        id: UploadId,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Option<Imported>, TransferError>>;

    /// Discards an upload, unless it is being imported already.
    fn drop_upload(&self, id: UploadId) -> BoxedFuture<'_, Result<Uploaded, TransferError>>;

    /// Exports the present state of a database on this node. Writers can go on.
    fn export(
        &self,
        database: DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Export, TransferError>>;

    /// Lists the sets of databases that were set aside on this node.
    fn diverged(&self) -> BoxedFuture<'_, Result<Vec<Diverged>, TransferError>>;

    /// Exports a database of the set with this id. `database` can be left out if the set has only one.
    fn export_diverged(
        &self,
        id: String,
        database: Option<DatabaseName>,
    ) -> BoxedFuture<'_, Result<Export, TransferError>>;

    /// Deletes the set with this id for good, and returns what was deleted.
    fn drop_diverged(&self, id: String) -> BoxedFuture<'_, Result<Diverged, TransferError>>;
}

/// What is going to be uploaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Upload {
    pub database: DatabaseName,
    pub bytes: u64,
    /// The SHA-256 of all bytes, in hexadecimal digits.
    pub sha256: String,
    /// Without these, the database gets the owner and the mode from the mount's settings.
    pub permissions: Option<FilePermissions>,
}

/// The owner and the mode of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct FilePermissions {
    /// Only the bits for reading and writing are used. 0600 is 384.
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// The id of an upload, in hexadecimal digits. The same content for the same database always gets the same id.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "String", into = "String")]
pub struct UploadId(String);

impl UploadId {
    /// Digits of an id.
    const LEN: usize = 32;

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A text that is not the id of an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an upload's name is {} hexadecimal digits", UploadId::LEN)]
pub struct InvalidUploadId;

impl TryFrom<String> for UploadId {
    type Error = InvalidUploadId;

    /// Accepts only hexadecimal digits, because the id becomes the name of a directory.
    fn try_from(text: String) -> Result<Self, Self::Error> {
        if text.len() == Self::LEN && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f')) {
            Ok(Self(text))
        } else {
            Err(InvalidUploadId)
        }
    }
}

impl From<UploadId> for String {
    fn from(id: UploadId) -> Self {
        id.0
    }
}

/// The progress of an upload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Uploaded {
    pub upload: UploadId,
    /// The number of bytes received, which is the offset of the next piece.
    pub received: u64,
}

/// A database that was imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Imported {
    pub database: DatabaseName,
    pub incarnation: Incarnation,
    #[serde(with = "position_text")]
    #[schemars(with = "PositionText")]
    pub position: Position,
    /// The page size in bytes.
    pub page_size: u32,
    pub pages: u32,
    pub journal: JournalMode,
}

/// Databases that were set aside together, before another history took their place.
// "Another history" is the cluster's version of these databases, which has replaced this node's.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Diverged {
    /// The id of this set of databases.
    pub id: String,
    /// When the databases were set aside, in seconds since 1970.
    pub set_aside: u64,
    /// The reason, in words.
    pub why: String,
    /// The total size of their files.
    pub bytes: u64,
    /// How much of that size is blocks of large files.
    #[serde(default)]
    pub block_bytes: u64,
    pub databases: Vec<DivergedDatabase>,
}

// One database in a set that was set aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DivergedDatabase {
    /// The name of the database, or null if its record cannot be read.
    // The record is the file of metadata that the node keeps beside each database.
    pub name: Option<DatabaseName>,
    /// The last recorded position. The files may hold later transactions.
    pub position: Option<String>,
    pub bytes: u64,
}

/// A database that is being exported.
pub struct Export {
    /// The position of the exported state. It is `None` for a database that was set aside, whose position is uncertain.
    pub position: Option<Position>,
    /// Size of the file, in bytes.
    pub bytes: u64,
    /// The SQLite file. Reading ends with an error if its checksum does not match the position.
    pub file: Box<dyn io::Read + Send>,
}

/// Why an import or export failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// There is no such database or upload.
    #[error("{0}")]
    Missing(String),
    /// The name is not possible on this node's mount.
    #[error("{0}")]
    BadName(String),
    /// The name is taken. Nothing was changed.
    #[error("{0}")]
    Exists(String),
    /// The piece does not begin where the previous one ended.
    #[error("{0}")]
    OutOfStep(String),
    /// The upload is not a valid database, or its hash is not the announced one.
    #[error("{0}")]
    Unfit(String),
    /// The node's disk is full.
    #[error("{0}")]
    NoSpace(String),
    /// Not possible at the moment. Try again.
    #[error("{0}")]
    Unavailable(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_is_named_by_digits_alone() {
        let good = "0123456789abcdef0123456789abcdef";
        assert_eq!(UploadId::try_from(good.to_owned()).unwrap().as_str(), good);
        for bad in ["", "../../etc", &good[1..], &good.replace('a', "A"), &format!("{good}0")] {
            assert!(UploadId::try_from(bad.to_owned()).is_err(), "{bad}");
        }
    }
}
