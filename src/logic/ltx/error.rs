//! The errors of encoder and decoder.

use std::io;

use super::header::WalSpan;
use litefs_py_base::{Checksum, Txid};

/// Why an LTX file cannot be read or written. Offsets are in bytes from the beginning of the file. Do not use any part
/// of a file that gives an error while it is read.
#[derive(Debug, thiserror::Error)]
pub enum LtxError {
    #[error("reading the LTX file failed in {what} at byte {offset}: {source}")]
    Read { what: &'static str, offset: u64, source: io::Error },
    #[error("writing the LTX file failed in {what} at byte {offset}: {source}")]
    Write { what: &'static str, offset: u64, source: io::Error },
    #[error("the LTX file is cut short: it ends in {what}, which begins at byte {offset}")]
    Truncated { what: &'static str, offset: u64 },

    #[error("not an LTX file: it begins with {0:02x?} instead of \"LTX1\"")]
    Magic([u8; 4]),
    #[error("the LTX header has flags {0:#010x} that are not known; a newer program wrote it")]
    Flags(u32),
    #[error(
        "the LTX file holds no checksums of its database (as Litestream writes them); such a file \
         has no position and cannot be applied"
    )]
    NoChecksums,
    #[error("the LTX header has the page size {0}; SQLite allows powers of two from 512 to 65536")]
    PageSize(u32),
    #[error("the LTX header has the invalid transactions {} to {}", min.0, max.0)]
    Txids { min: Txid, max: Txid },
    #[error("the LTX header names an invalid part of a WAL: {0:?}")]
    Wal(WalSpan),
    #[error(
        "the LTX header of transaction {} has the invalid checksum {:016x} before it; the first \
         transaction has none, later ones have the top bit set", min.0, found.0
    )]
    PreApply { min: Txid, found: Checksum },

    #[error(
        "page {pgno} is beyond the end of the database, which has {commit} pages by the LTX header"
    )]
    PageBeyond { pgno: u32, commit: u32 },
    #[error("page 0 in an LTX file; SQLite's pages begin at 1")]
    PageZero,
    #[error("page {0} in an LTX file is the lock page, which holds no content")]
    LockPage(u32),
    #[error("page {pgno} follows page {previous} in an LTX file; page numbers must rise")]
    PageOrder { pgno: u32, previous: u32 },
    #[error("a snapshot must have every page, but page {found} comes instead of page {expected}")]
    SnapshotGap { found: u32, expected: u64 },
    #[error("a snapshot must have every page, but it ends before page {expected} of {commit}")]
    SnapshotShort { expected: u64, commit: u32 },

    #[error("page {pgno} to be written has {len} bytes; the page size is {page_size}")]
    PageLength { pgno: u32, len: usize, page_size: u32 },
    #[error("page {pgno} at byte {offset} has flags {flags:#06x} that are not known")]
    PageFlags { pgno: u32, offset: u64, flags: u16 },
    #[error(
        "page {pgno} at byte {offset} is an LZ4 frame, as the Go module wrote up to 0.5.1; write \
         the file again with a later version"
    )]
    PageFrame { pgno: u32, offset: u64 },
    #[error(
        "page {pgno} at byte {offset} claims {size} compressed bytes; at most {max} are possible"
    )]
    BlockSize { pgno: u32, offset: u64, size: u32, max: u32 },
    #[error("page {pgno} at byte {offset} is not a valid LZ4 block: {reason}")]
    Block { pgno: u32, offset: u64, reason: String },

    #[error("the page index at byte {offset} does not match the pages before it")]
    PageIndex { offset: u64 },
    #[error(
        "the LTX file ends with the checksum {:016x}, which is invalid for a database of {commit} pages", found.0
    )]
    PostApply { found: Checksum, commit: u32 },
    #[error(
        "the snapshot's pages have the checksum {:016x} instead of {:016x}", computed.0, said.0
    )]
    SnapshotChecksum { said: Checksum, computed: Checksum },
    #[error("the LTX file has the checksum {:016x} instead of {:016x}", computed.0, said.0)]
    FileChecksum { said: Checksum, computed: Checksum },
    #[error("the LTX file has bytes after its trailer, from byte {offset} on")]
    Trailing { offset: u64 },

    #[error("the LTX file cannot be finished before all of its pages were read")]
    PagesLeft,
    #[error("an LTX encoder or decoder cannot be used after an error")]
    Failed,
}
