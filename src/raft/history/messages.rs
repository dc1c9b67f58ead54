//! What a leader and a follower tell each other when they compare their histories.

use serde::{Deserialize, Serialize};

use crate::log::EntryDigest;
use litefs_py_base::EntryId;

/// What a follower shows of its history.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    /// The term of the follower's vote. Each leader from that term on must have `committed`.
    pub term: u64,
    pub committed: Option<EntryId>,
    /// The digests of its newest landmarks, and of the entries before `committed` and before the end of its log.
    pub marks: Vec<EntryDigest>,
}

/// What a leader tells a follower about their histories.
#[derive(Debug, Serialize, Deserialize)]
pub enum Finding {
    /// The histories differ at this index, and perhaps before it.
    Fork { index: u64 },
    /// The landmarks of the entries that a snapshot has replaced.
    Landmarks(Vec<EntryDigest>),
}
