//! The messages of a stream that carries a Raft snapshot, one database, or the *staged file* of a transaction that is too
//! large for a log entry.
//!
//! The node that opens the stream sends one [`Request`]. Then the side that has the data sends [`Part`]s, and the
//! receiver of a database or a snapshot sends [`Reply`]s. A long byte string is an *item*: `Part::Chunk`s, and then
//! `Part::End`.
//!
//! A database is sent in *rounds*, because applications keep writing it. Each round has these messages:
//!
//! 1. [`Part::Offer`] announces the database at one *position*, the state after one transaction. The checksums of its
//!    pages follow as an item.
//! 2. [`Reply::Missing`] says which of those pages the receiver lacks.
//! 3. [`Part::Round`] says whether this round is the last. The missing pages follow as [`Part::Pages`], up to a
//!    `Part::End`.
//! 4. [`Reply::RoundReceived`] confirms them.
//!
//! A snapshot is [`Request::Snapshot`], [`Reply::Ready`], [`Part::State`] with its item, the rounds of each database,
//! [`Part::Done`] and [`Reply::Installed`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::replica::{Content, IncomingDatabase};
use crate::wire::{WireMeta, WireVote};
use litefs_py_base::{Checksum, DatabaseName, Incarnation, Position};
use litefs_py_logic::ltx::lock_page;

/// The content of a variant that is never sent. The encoding identifies variants by their order, so such a variant stays
/// as a placeholder. This enum is empty, so a message with the variant cannot be decoded.
#[derive(Debug, Serialize, Deserialize)]
pub enum Retired {}

/// What the stream is opened for.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    LtxSnapshot(Retired),
    /// Asks the other node for the staged file with this hash and length.
    Staged {
        sha256: [u8; 32],
        len: u64,
    },
    LtxDatabase(Retired),
    /// Announces a snapshot from the leader with this vote. The other node answers with `Reply::Ready`.
    Snapshot {
        vote: WireVote,
        meta: WireMeta,
    },
    /// Asks the other node for this database, at least as current as the header says.
    Database(DatabaseHeader),
}

/// A message from the side that sends the data.
#[derive(Debug, Serialize, Deserialize)]
pub enum Part {
    /// The replicated state, which is the cluster's metadata, follows as an item.
    State,
    LtxDatabase(Retired),
    Chunk(Bytes),
    /// The item is complete, or all pages of the round have been sent.
    End,
    /// Everything has been sent.
    Done,
    /// The sender cannot continue, for this reason.
    Failed(String),
    /// A database is offered page by page; the checksums of its pages follow in chunks.
    Offer(Offer),
    /// The missing pages follow. If `last` is set, they are read at the offered position, so that the receiver has the
    /// whole database afterwards. Otherwise some may be newer than the offer, and another round follows.
    Round {
        last: bool,
    },
    /// Some of the missing pages.
    Pages {
        /// The page numbers, in the order of the pages in `lz4`.
        numbers: Vec<u32>,
        /// The pages, one after the other, compressed.
        lz4: Bytes,
    },
}

/// What the receiver answers.
#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    /// The receiver is still working.
    KeepAlive,
    /// The snapshot is installed, or was not needed. The value is the receiver's vote afterwards.
    Installed(WireVote),
    Failed(String),
    /// The receiver accepts the request for a snapshot, so the sender may begin.
    Ready,
    /// A piece of the bitmap of the missing pages, which has one bit for each offered page.
    Missing(Bytes),
    /// The pages of a round have arrived.
    RoundReceived,
}

/// Identifies a database that is requested or offered, and says how current it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatabaseHeader {
    pub name: DatabaseName,
    /// Tells the database from earlier ones of the same name.
    pub incarnation: Incarnation,
    /// The index of the last log entry that the database includes. In a request, this is the lowest acceptable index.
    pub index: u64,
}

impl DatabaseHeader {
    /// Combines the header with the content that has arrived for it.
    pub fn into_incoming(self, content: Content) -> IncomingDatabase {
        let Self { name, incarnation, index } = self;
        IncomingDatabase { name, incarnation, index, content }
    }

    /// Whether this is the wanted database, at least as current as asked for.
    pub fn is_same_or_later_than(&self, wanted: &Self) -> bool {
        self.name == wanted.name
            && self.incarnation == wanted.incarnation
            && self.index >= wanted.index
    }
}

/// Announces a database at one position. The checksums of its pages follow in chunks, 8 bytes each, big-endian.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    pub header: DatabaseHeader,
    /// The page size in bytes.
    pub page_size: u32,
    /// The number of pages.
    pub pages: u32,
    /// The number of the database's last transaction, and the checksum of the whole database.
    pub position: Position,
}

/// Why an offer contradicts itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OfferError {
    #[error("the offered database has a page size of {0}, which SQLite does not have")]
    PageSize(u32),
    #[error("the offer has {checksums} checksums for {pages} pages")]
    Count { checksums: usize, pages: u32 },
    #[error("the checksums of the offered pages do not add up to the checksum of the position")]
    Sum,
}

impl Offer {
    /// The size of the database in bytes.
    pub fn bytes(&self) -> u64 {
        u64::from(self.pages) * u64::from(self.page_size)
    }

    /// Checks that the offer is possible, and that the checksums of its pages add up to the checksum of its position.
    pub fn check(&self, checksums: &[u64]) -> Result<(), OfferError> {
        let size = self.page_size;
        if !size.is_power_of_two() || !(512..=65536).contains(&size) {
            return Err(OfferError::PageSize(size));
        }
        if self.pages == 0 || checksums.len() != self.pages as usize {
            return Err(OfferError::Count { checksums: checksums.len(), pages: self.pages });
        }
        // The checksum of a database is the XOR (`toggle`) of those of its pages, without SQLite's lock-byte page.
        let lock_byte_page = lock_page(size);
        let pages = (1..).zip(checksums).filter(|(pgno, _)| *pgno != lock_byte_page);
        let total = pages.fold(Checksum(0), |total, (_, sum)| total.toggle(Checksum(*sum)));
        if total == self.position.checksum { Ok(()) } else { Err(OfferError::Sum) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{decode, encode};
    use litefs_py_base::{DatabaseName, Incarnation};

    #[test]
    fn retired_variants_keep_their_numbers_and_are_refused() {
        let name = DatabaseName::new("a").unwrap();
        let header = DatabaseHeader { name, incarnation: Incarnation(5), index: 7 };
        assert_eq!(encode(&Request::Database(header))[..], [1, 4, 1, b'a', 5, 7]);
        assert_eq!(encode(&Part::End)[..], [1, 3]);
        assert!(decode::<Request>("a request", &[1, 2, 1, b'a', 5, 7]).is_err());
    }
}
