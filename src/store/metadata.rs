//! The metadata file of a database, which says up to which transaction the database is durable without the Raft log.
//!
//! A commit syncs only the Raft log. From time to time the node syncs the database file too, and then replaces this
//! file, which is named `record`. The Raft log may be purged up to the entry that it names, and a start replays the
//! Raft log from there.
//!
//! The file has a magic number, a version, a CRC-32C, and then [`DatabaseMetadata`] in the `postcard` encoding.

use std::fs;
use std::path::Path;

use crc_fast::{CrcAlgorithm, checksum};
use serde::{Deserialize, Serialize};

use super::error::{StoreError, io_at};
use litefs_py_base::binary;
use litefs_py_base::durable;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};

/// The name of the metadata file in the directory of a database. Messages call it the "record" too.
pub const METADATA_FILE: &str = "record";

/// The first bytes of a metadata file. The version follows.
const MAGIC: [u8; 8] = *b"lfpy-rec";
const VERSION: u32 = 1;
/// Bytes of the magic number, the version, and the CRC-32C of the rest.
const HEAD: usize = 16;

/// The durable state of one database. The database file, together with the pinned file if there is one, has every
/// transaction up to `applied`. It may have parts of later ones, which the Raft log will replay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseMetadata {
    pub name: DatabaseName,
    /// Tells this database from earlier ones with the same name. It is `None` until the first commit.
    pub incarnation: Option<Incarnation>,
    /// The Raft log entry of the last durable transaction.
    pub applied: EntryId,
    /// The number of this transaction, and the checksum of the database after it.
    pub position: Position,
    /// The page size in bytes, or 0 while the database is empty.
    pub page_size: u32,
    /// Size of the database after this transaction, in pages.
    pub pages: u32,
    /// The Raft log index in the name of the *pinned file*, if there is one. It has durable pages that the database
    /// file lacks: those that a reader kept a checkpoint from copying, or a snapshot that is being installed.
    pub pinned: Option<u64>,
}

/// Why the bytes of a metadata file cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecodeError {
    #[error("it is cut short")]
    Truncated,
    #[error("it is not a record file")]
    Magic,
    #[error("its version is {0}; this program knows {VERSION}")]
    Version(u32),
    #[error("its checksum is wrong: it is damaged")]
    Checksum,
    #[error("it is cut off or damaged: {0:?}")]
    Encoding(#[from] binary::DecodeError),
    #[error("it says {pages} pages of {page_size} bytes")]
    Size { pages: u32, page_size: u32 },
}

impl DatabaseMetadata {
    /// The metadata of an empty database.
    pub fn empty(name: DatabaseName) -> Self {
        Self {
            name,
            incarnation: None,
            applied: EntryId::default(),
            position: Position::EMPTY,
            page_size: 0,
            pages: 0,
            pinned: None,
        }
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, binary::EncodeError> {
        let mut bytes = vec![0; HEAD];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_be_bytes());
        let mut bytes = postcard::serialize_with_flavor(self, bytes)?;
        let crc = crc(&bytes[HEAD..]);
        bytes[12..16].copy_from_slice(&crc.to_be_bytes());
        Ok(bytes)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (head, body) = bytes.split_first_chunk::<HEAD>().ok_or(DecodeError::Truncated)?;
        let [magic @ .., v0, v1, v2, v3, c0, c1, c2, c3] = *head;
        if magic != MAGIC {
            return Err(DecodeError::Magic);
        }
        let version = u32::from_be_bytes([v0, v1, v2, v3]);
        if version != VERSION {
            return Err(DecodeError::Version(version));
        }
        if u32::from_be_bytes([c0, c1, c2, c3]) != crc(body) {
            return Err(DecodeError::Checksum);
        }
        let metadata: Self = postcard::from_bytes(body)?;
        let page_size = metadata.page_size;
        let pages = metadata.pages;
        // An empty database has neither pages nor a page size. Any other has both.
        if (page_size == 0) != (pages == 0)
            || (page_size != 0 && !litefs_py_logic::sqlite::is_page_size(page_size))
        {
            return Err(DecodeError::Size { pages, page_size });
        }
        Ok(metadata)
    }

    /// Writes the metadata durably.
    pub fn write(&self, path: &Path) -> Result<(), StoreError> {
        let bytes = self
            .encode()
            .map_err(|e| StoreError::Record { path: path.to_owned(), reason: e.to_string() })?;
        durable::write(path, &bytes).map_err(io_at("writing the record", path))
    }

    /// Reads a metadata file. Returns `None` if it does not exist.
    pub fn read(path: &Path) -> Result<Option<Self>, StoreError> {
        let bytes = match fs::read(path) {
            Ok(bytes) => bytes,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(io_at("reading the record", path)(e)),
        };
        Self::decode(&bytes)
            .map(Some)
            .map_err(|e| StoreError::Record { path: path.to_owned(), reason: e.to_string() })
    }
}

fn crc(bytes: &[u8]) -> u32 {
    checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::{Checksum, Txid};

    fn record() -> DatabaseMetadata {
        DatabaseMetadata {
            incarnation: Some(Incarnation(7)),
            applied: EntryId { term: 3, index: 99 },
            position: Position { txid: Txid(5), checksum: Checksum(Checksum::FLAG | 0x2a) },
            page_size: 4096,
            pages: 12,
            pinned: Some(99),
            ..DatabaseMetadata::empty(DatabaseName::new("app.db").unwrap())
        }
    }

    #[test]
    fn a_record_reads_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        assert_eq!(DatabaseMetadata::read(&path).unwrap(), None);
        record().write(&path).unwrap();
        assert_eq!(DatabaseMetadata::read(&path).unwrap(), Some(record()));
    }

    #[test]
    fn every_damaged_byte_and_every_cut_is_refused() {
        let bytes = record().encode().unwrap();
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x10;
            assert!(DatabaseMetadata::decode(&damaged).is_err(), "byte {at}");
            assert!(DatabaseMetadata::decode(&bytes[..at]).is_err(), "cut at {at}");
        }
    }

    /// Later versions of the program must read metadata files of version 1.
    #[test]
    fn version_1_is_read() {
        let kept = [
            b"lfpy-rec\0\0\0\x01".as_slice(),
            &[0x19, 0x65, 0x25, 0x07],
            b"\x06app.db\x01\x07\x03\x63\x05\xaa\x80\x80\x80\x80\x80\x80\x80\x80\x01\x80\x20\x0c\x01\x63",
        ]
        .concat();
        assert_eq!(record().encode().unwrap(), kept);
        assert_eq!(DatabaseMetadata::decode(&kept).unwrap(), record());
    }
}
