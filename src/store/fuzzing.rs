//! The fuzz target for the parser of a database's metadata file ([`DatabaseMetadata`]), which must accept any bytes
//! without a panic.

#![allow(clippy::missing_panics_doc)] // a panic is what is looked for

use super::metadata::DatabaseMetadata;
use litefs_py_base::{Checksum, DatabaseName, EntryId, Incarnation, Position, Txid};

/// Parses the bytes as a metadata file, and as the body of one with a valid checksum.
pub fn record(bytes: &[u8]) {
    check(bytes);
    let head = seed().and_then(|metadata| metadata.encode().ok()).unwrap_or_default();
    let mut sealed = head.get(..12).unwrap_or_default().to_vec();
    sealed.extend(crc_fast::crc32_iscsi(bytes).to_be_bytes());
    sealed.extend(bytes);
    check(&sealed);
}

fn check(bytes: &[u8]) {
    if let Ok(metadata) = DatabaseMetadata::decode(bytes) {
        let again = metadata.encode().map(|bytes| DatabaseMetadata::decode(&bytes));
        assert_eq!(again, Ok(Ok(metadata)));
    }
}

fn seed() -> Option<DatabaseMetadata> {
    Some(DatabaseMetadata {
        incarnation: Some(Incarnation(7)),
        applied: EntryId { term: 3, index: 99 },
        position: Position { txid: Txid(5), checksum: Checksum(Checksum::FLAG | 0x2a) },
        page_size: 4096,
        pages: 12,
        pinned: Some(99),
        ..DatabaseMetadata::empty(DatabaseName::new("app.db").ok()?)
    })
}

/// Returns the seeds for the fuzzer: a metadata file, and the body of one.
pub fn records() -> Vec<Vec<u8>> {
    let bytes = seed().and_then(|metadata| metadata.encode().ok()).unwrap_or_default();
    let content = bytes.get(16..).unwrap_or_default().to_vec();
    vec![bytes, content]
}
