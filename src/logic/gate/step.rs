//! What the [gate](super::Gate) knows of its node while it handles one event.

use std::time::Duration;

use super::effect::{Answer, Effect};
use super::request::RequestId;
use crate::cluster::Ticket;

/// The journal mode of a database, with two extra states for a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Nobody has written to the database yet. SQLite will begin with a rollback journal.
    Empty,
    /// The database has a rollback journal only until nobody uses it. The daemon then switches it to WAL mode.
    New,
    /// The database keeps its rollback journal.
    Rollback,
    Wal,
}

/// What the gate has to know of its node at the moment of an event.
#[derive(Debug, Clone, Copy)]
pub struct Conditions {
    /// The time since the node's start.
    pub now: Duration,
    pub mode: Mode,
    /// The term of the leader that this node follows.
    pub term: u64,
    /// Whether this node hears from its leader, or leads with a quorum, so that a COMMIT would get its verdict soon.
    pub reaches_quorum: bool,
    /// Whether no write transaction may begin: the node is stopping, is a learner, or the database belongs to an
    /// application that this node has no right to run.
    pub is_closed_to_writers: bool,
    /// The last entry of the log that was applied on this node.
    pub log_applied_index: u64,
    /// Whether the writer with a rollback journal has left changes that are not committed.
    pub has_uncommitted_changes: bool,
    /// The identifier for this node's next request for the cluster lock.
    pub next_ticket: Ticket,
    /// How long a lock request of the kernel may wait for its answer.
    pub lock_wait: Duration,
    /// How long programs that write without a pause may keep the cluster lock from other nodes.
    pub turn_length: Duration,
}

impl Mode {
    /// Whether the database has just been created, so that many programs may be about to write to it at once.
    pub(super) fn is_new(self) -> bool {
        matches!(self, Self::Empty | Self::New)
    }
}

/// The context of the event that is being handled: its conditions, and the effects collected so far.
pub(super) struct Step<'a> {
    pub conditions: &'a Conditions,
    pub effects: Vec<Effect>,
}

impl Step<'_> {
    pub fn answer(&mut self, id: RequestId, answer: Answer) {
        self.effects.push(Effect::Answer { id, answer });
    }
}
