//! The cluster's write lock of this database, as this node has it.
//!
//! A lock that was granted stays here until the leader recalls it, so that a node that goes on writing asks
//! once. Rule 15: a recall goes before the applications that wait on this node. But a lock that was
//! waited for stays for [`RESERVATION`], also when its application lets go in between to try again.

use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use crate::cluster::RESERVATION;
use crate::cluster::Ticket;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClusterLock {
    #[default]
    None,
    /// The leader keeps this node's place in its queue by the ticket.
    Asking {
        ticket: Ticket,
    },
    Held(Held),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Held {
    pub ticket: Ticket,
    /// The term of the leader that granted the lock, or that has been told of it since.
    pub term: u64,
    /// The last entry of the database when it was granted. It is applied before anybody writes.
    pub index: u64,
    /// A recall waits until then (since the node's start).
    pub reserved_until: Duration,
    /// Another node waits for it.
    pub recalled: bool,
}

impl Held {
    pub fn is_reserved(&self, now: Duration) -> bool {
        now < self.reserved_until
    }
}

impl ClusterLock {
    /// The lock, if an application may write under it: the leader of `term` knows of it, and no other
    /// node waits, or it is still reserved.
    pub fn usable(&self, term: u64, now: Duration) -> Option<Held> {
        match self {
            Self::Held(held) if held.term == term && (!held.recalled || held.is_reserved(now)) => {
                Some(*held)
            }
            _ => None,
        }
    }
}
