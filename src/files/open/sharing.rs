//! The state by which an open file is found to be in use as shared memory on two nodes.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::tables::Locker;

/// Detects a file that programs on two nodes use as shared memory, which two machines cannot provide.
///
/// Such programs, like LMDB, each take a shared lock on the file and then map it. The node that had the lock first may
/// go on. On the other node, this state advances, and [`crate::shared_memory`] refuses what would corrupt the data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sharing {
    /// No local program has joined another node's lock.
    #[default]
    #[serde(rename = "Nothing")]
    NotJoined,
    /// These local lock owners can map the file, and have *joined*: they took a shared lock that another node had too.
    #[serde(rename = "Lock")]
    Joined(BTreeSet<Locker>),
    /// One of them has also changed the file through a mapping. This state is final.
    #[serde(rename = "Memory")]
    StaleMemory,
}

impl Sharing {
    /// Notes that a lock owner has got its first lock on the file. It is listed if it `has_joined` another node's lock,
    /// and otherwise taken off the list. Returns whether `self` has changed.
    pub fn set_joined(&mut self, locker: Locker, has_joined: bool) -> bool {
        let mut lockers = match self {
            Self::NotJoined => BTreeSet::new(),
            Self::Joined(lockers) => std::mem::take(lockers),
            Self::StaleMemory => return false,
        };
        let has_changed = if has_joined { lockers.insert(locker) } else { lockers.remove(&locker) };
        *self = if lockers.is_empty() { Self::NotJoined } else { Self::Joined(lockers) };
        has_changed
    }
}
