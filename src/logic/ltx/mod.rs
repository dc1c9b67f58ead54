//! LTX version 3: a file format for the pages that one or more transactions have changed.
//!
//! Transactions are sent between nodes, and stored beside the Raft log, in this format. The Go
//! module `github.com/superfly/ltx` reads and writes it from version 0.5.2 on. Comments call its
//! source the "LTX spec".
//!
//! ```text
//! header 100 | per page: number 4, flags 2, size 4, LZ4 block | six zero bytes
//!            | page index: per page varints (number, offset, length), a zero byte, its length 8
//!            | trailer: checksum of the database afterwards 8, checksum of this file 8
//! ```
//! Numbers of fixed width are big-endian. The file's checksum covers the pages before compression,
//! and all other bytes as they are in the file.
//!
//! Promises:
//!
//! - A file names the position (transaction number and checksum) of the database before it and after it, so all nodes
//!   can be held to one history. Encoder and decoder check that the pages of a snapshot, which is a file with the whole
//!   database, have the checksum of the latter.
//! - No input causes a panic or a large allocation.
//! - A file that was truncated, extended or changed is refused. (Different LZ4 blocks can hold the
//!   same page. Replacing one by the other is not noticed, as in Go.)
//!
//! The decoder is stricter than Go's: a snapshot must have every page, a block must fill its page,
//! and the page index must match the pages. It refuses files without database checksums (Litestream
//! writes them), pages as LZ4 frames (Go up to 0.5.1), and versions 1 and 2. LiteFS needs version
//! 1, which [`EncoderV1`] writes.
//!
//! An empty database has the checksum 0 in [`Header`] and [`Trailer`], as everywhere in this
//! program. In the file it is the flag alone, or 0 before a snapshot.
//!
//! [`Encoder`] and [`Decoder`] need constant memory, except for the encoder's page index (about 10 bytes a page).
//! [`LitestreamEncoder`] and [`LitestreamDecoder`] handle the variant that the backup uses.

mod checksum;
mod decoder;
mod encoder;
mod error;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod header;
mod index;
mod litestream;
mod order;
mod pages;
#[cfg(test)]
mod tests;
mod version_one;

pub use checksum::{lock_page, page_checksum};
pub use decoder::Decoder;
pub use encoder::Encoder;
pub use error::LtxError;
pub use header::{FileSummary, Header, Trailer, WalSpan};
pub use litestream::{LitestreamDecoder, LitestreamEncoder};
pub use pages::{pack, unpack};
pub use version_one::EncoderV1;
