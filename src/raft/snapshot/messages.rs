//! The messages on a `bulk` stream.
//!
//! The node that opens the stream sends one [`Request`]. Then one side sends [`Part`]s: items of a
//! header, chunks of bytes and an end. The receiver of pages or of a snapshot sends [`Reply`]s.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::header::DatabaseHeader;
use crate::snapshot::offer::Offer;
use crate::wire::{WireMeta, WireVote};

/// What the stream is opened for.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Install this snapshot; each database comes as an LTX file.
    Snapshot { vote: WireVote, meta: WireMeta },
    /// Send this staged file.
    Staged { sha256: [u8; 32], len: u64 },
    /// Send this database as an LTX file, at least as current as the header says.
    Database(DatabaseHeader),
    /// Like `Snapshot`, but databases come page by page where that is possible. Answered by
    /// `Ready`.
    SnapshotPages { vote: WireVote, meta: WireMeta },
    /// Like `Database`, but page by page.
    DatabasePages(DatabaseHeader),
}

/// A part of what is sent.
#[derive(Debug, Serialize, Deserialize)]
pub enum Part {
    /// The replicated state follows, in chunks.
    State,
    /// A database follows as an LTX file, in chunks.
    Database(DatabaseHeader),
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
    /// The receiver can take databases page by page.
    Ready,
    /// A part of the set of missing pages.
    Missing(Bytes),
    /// The pages of a round have arrived.
    RoundReceived,
}
