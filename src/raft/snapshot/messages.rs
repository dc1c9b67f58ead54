//! The messages on a `bulk` stream.
//!
//! The node that opens the stream sends one [`Request`]. Then one side sends [`Part`]s: items of a
//! header, chunks of bytes and an end. The receiver of pages or of a snapshot sends [`Reply`]s.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::header::DatabaseHeader;
use crate::snapshot::offer::Offer;
use crate::wire::{WireMeta, WireVote};

/// Keeps the number of a variant that is no longer sent. It cannot be decoded.
#[derive(Debug, Serialize, Deserialize)]
pub enum Retired {}

/// What the stream is opened for.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    LtxSnapshot(Retired),
    /// Send this staged file.
    Staged {
        sha256: [u8; 32],
        len: u64,
    },
    LtxDatabase(Retired),
    /// Install this snapshot. Answered by `Ready`.
    Snapshot {
        vote: WireVote,
        meta: WireMeta,
    },
    /// Send this database, at least as current as the header says.
    Database(DatabaseHeader),
}

/// A part of what is sent.
#[derive(Debug, Serialize, Deserialize)]
pub enum Part {
    /// The replicated state follows, in chunks.
    State,
    LtxDatabase(Retired),
    Chunk(Bytes),
    /// The item is complete.
    End,
    /// Everything has been sent.
    Done,
    /// It cannot be sent, for this reason.
    Failed(String),
    /// A database is offered page by page; the checksums of its pages follow in chunks.
    Offer(Offer),
    /// The missing pages follow. `last`: they are all of the position that was offered, and none is
    /// missing afterwards.
    Round {
        last: bool,
    },
    Pages {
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
    /// The snapshot is installed, or was not needed; with the vote of the receiver.
    Installed(WireVote),
    Failed(String),
    /// The receiver takes the snapshot.
    Ready,
    /// A part of the set of missing pages.
    Missing(Bytes),
    /// The pages of a round have arrived.
    RoundReceived,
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
