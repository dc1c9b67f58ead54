//! What a leader and a follower tell each other when they compare their histories.

use serde::{Deserialize, Serialize};

use crate::log::Mark;
use litefs_py_base::EntryId;

/// What a follower shows of its history.
#[derive(Debug, Serialize, Deserialize)]
pub struct Sample {
    /// The term of its vote. Each leader from that term on must have `committed`.
    pub term: u64,
    pub committed: Option<EntryId>,
    pub marks: Vec<Mark>,
}

/// What a leader tells a follower about their histories.
#[derive(Debug, Serialize, Deserialize)]
pub enum Finding {
    /// They differ at this index, and perhaps before it.
    Fork { index: u64 },
    /// The landmarks of the entries that a snapshot has replaced.
    Landmarks(Vec<Mark>),
}
