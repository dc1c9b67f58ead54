//! This node's side of the *cluster lock*: the leader's permission for one node at a time to write a database.
//!
//! The [`Gate`], which decides who may use one database on this node, gives an application SQLite's write lock only
//! while the node has the cluster lock. This file asks the leader for that lock, handles the answers, and gives the
//! lock back. It sends nothing itself, but pushes [`Effect`]s for the gate's caller. The leader's side is
//! [`crate::cluster::WriteLocks`].
//!
//! Each request has a [`Ticket`], which all messages about it carry. A granted lock stays on the node until the leader
//! *recalls* it for another node, so a node that keeps writing asks only once. A recall is put off while the lock is
//! *reserved*, which it is for a short time after it arrives and during a busy node's [`Turn`].
//!
//! # Rules
//!
//! - **The lock moves on, but not before it was used.** A writer takes the local lock before the cluster lock. A recall
//!   goes before local waiters, once continuous writers have had a turn of 9 to 18 ms. A lock that a program has waited
//!   for stays on its node for [`RESERVATION`] (250 ms), even if the program unlocks in between to retry. Without this,
//!   the lock moves on while SQLite sleeps between two retries, two busy nodes take it from each other, and neither
//!   writes.
//! - **A slow node can finish a change of files.** For the internal database that stores the directory tree, a node
//!   keeps a recalled lock for up to 2 s to finish its transaction ([`Gate::reserve`]). If it has lost the lock once
//!   because it was behind, it also gets 2 s to catch up. Without this, a slow node commits nothing for as long as
//!   another one changes files.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::event::{Effect, Event, Step};
use super::state::{Gate, Tail};
use crate::cluster::Ticket;

pub use crate::cluster::RESERVATION;

/// Whether this node has the cluster lock of a database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClusterLock {
    /// The node neither has the lock nor asks for it.
    #[default]
    None,
    /// The node has asked for the lock. The ticket keeps its place in the leader's queue.
    Asking {
        ticket: Ticket,
    },
    Held(Held),
}

/// A cluster lock that this node holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Held {
    pub ticket: Ticket,
    /// The term of the leader that granted the lock, or of a later leader to which this node has reported it.
    pub term: u64,
    /// The last log entry of the database when the lock was granted. It is applied before anybody writes.
    pub index: u64,
    /// A recall is put off until this time, counted from the node's start.
    pub reserved_until: Duration,
    /// Whether the leader has asked for the lock back, because another node waits for it.
    pub recalled: bool,
}

impl Held {
    pub fn is_reserved(&self, now: Duration) -> bool {
        now < self.reserved_until
    }
}

impl ClusterLock {
    /// Returns the lock if an application may begin to write under it: the leader of `term` knows of it, and it is
    /// either not recalled or still reserved.
    pub fn usable(&self, term: u64, now: Duration) -> Option<Held> {
        match self {
            Self::Held(held) if held.term == term && (!held.recalled || held.is_reserved(now)) => {
                Some(*held)
            }
            _ => None,
        }
    }
}

/// How long this node keeps asking the leader after the application got EAGAIN, because the application retries soon.
const WANTED_FOR: Duration = Duration::from_millis(400);

impl Gate {
    /// Asks the leader for the lock, unless this node has it or is asking already.
    pub(super) fn request_cluster_lock(&mut self, step: &mut Step<'_>) {
        match self.cluster {
            ClusterLock::Asking { .. } => return,
            ClusterLock::Held(held) if held.term == step.conditions.term => return,
            ClusterLock::Held(_) | ClusterLock::None => {}
        }
        let ticket = step.conditions.ticket;
        self.cluster = ClusterLock::Asking { ticket };
        step.effects.push(Effect::CallLeader { ticket });
    }

    /// Handles the leader's "not yet". Asks again if an application still wants the lock, and otherwise withdraws the
    /// request.
    pub(super) fn not_granted(&mut self, ticket: Ticket, step: &mut Step<'_>) {
        let conditions = step.conditions;
        let is_asking = self.cluster == ClusterLock::Asking { ticket };
        let is_wanted = self.asking.is_some()
            || self.wanted.is_some_and(|wanted| conditions.now.saturating_sub(wanted) < WANTED_FOR);
        if is_asking && is_wanted {
            return step.effects.push(Effect::CallLeader { ticket });
        }
        if is_asking {
            self.cluster = ClusterLock::None;
        }
        step.effects.push(Effect::Release { ticket, term: conditions.term });
    }

    /// Handles the arrival of the lock. A lock that this node has stopped asking for is returned at once.
    pub(super) fn granted(&mut self, ticket: Ticket, term: u64, index: u64, step: &mut Step<'_>) {
        if self.cluster != (ClusterLock::Asking { ticket }) {
            return step.effects.push(Effect::Release { ticket, term });
        }
        let recalled = self.recalled_early.take() == Some(ticket);
        let reserved_until = step.conditions.now + RESERVATION;
        self.cluster = ClusterLock::Held(Held { ticket, term, index, reserved_until, recalled });
        self.turn.begin(step.conditions.now, step.conditions.turn);
        if !self.try_answer_asking(step) {
            self.wake_when_log_applied(step);
        }
        self.release_if_recalled(step);
    }

    /// Arranges a wake-up if this node has the lock but its log is behind. If none of the missing entries concerns this
    /// database, nothing else wakes the waiting request.
    pub(super) fn wake_when_log_applied(&self, step: &mut Step<'_>) {
        if let ClusterLock::Held(held) = self.cluster
            && self.asking.is_some()
            && step.conditions.applied < held.index
        {
            step.effects.push(Effect::WhenApplied { index: held.index });
        }
    }

    /// Handles the leader's demand to give the lock back.
    pub(super) fn recalled(&mut self, ticket: Ticket, term: u64, step: &mut Step<'_>) {
        match &mut self.cluster {
            ClusterLock::Held(held) if held.ticket == ticket => {
                held.recalled = true;
                self.release_if_recalled(step);
            }
            ClusterLock::Asking { ticket: asking } if *asking == ticket => {
                // The recall has overtaken the answer that grants the lock.
                self.recalled_early = Some(ticket);
            }
            _ => step.effects.push(Effect::Release { ticket, term }),
        }
    }

    /// Releases a recalled lock, unless a transaction is open, commits are still on their way to the log, or the lock
    /// is reserved. If a local request is waiting, the node then queues for the lock again.
    pub(super) fn release_if_recalled(&mut self, step: &mut Step<'_>) {
        let ClusterLock::Held(held) = self.cluster else { return };
        let has_pending_commits = matches!(self.tail, Tail::Pending { .. });
        if !held.recalled || self.hold.is_some() || self.converting || has_pending_commits {
            return;
        }
        if held.is_reserved(step.conditions.now) {
            let time = held.reserved_until.saturating_sub(step.conditions.now);
            return step.effects.push(Effect::After { time, event: Event::ReservationOver });
        }
        self.release_cluster_lock(step);
        if self.asking.is_some() {
            self.request_cluster_lock(step);
        }
    }

    /// Puts off any recall of the lock until `until`, counted from the node's start.
    pub fn reserve(&mut self, until: Duration) {
        if let ClusterLock::Held(held) = &mut self.cluster {
            held.reserved_until = until;
        }
    }

    /// Returns the cluster lock to the leader, if this node has it.
    pub(super) fn release_cluster_lock(&mut self, step: &mut Step<'_>) {
        if let ClusterLock::Held(Held { ticket, term, .. }) = self.cluster {
            self.cluster = ClusterLock::None;
            step.effects.push(Effect::Release { ticket, term });
        }
    }

    /// Answers the new leader of `term`, which collects the held locks so that it grants none twice. Returns the ticket
    /// if this node holds the lock, which then belongs to the new term.
    pub fn report_to_new_leader(&mut self, term: u64) -> Option<Ticket> {
        match &mut self.cluster {
            ClusterLock::Held(held) if held.term <= term => {
                held.term = term;
                held.recalled = false;
                Some(held.ticket)
            }
            _ => None,
        }
    }
}

/// A turn is this many times as long as the pause between two transactions that ends it early.
const PAUSES_PER_TURN: u32 = 10;

/// Decides how long a node keeps the cluster lock while another node waits for it.
///
/// Passing the lock on takes longer than a small transaction. So a node whose programs write without a pause keeps it
/// for a few transactions, which is its turn. Any other node releases it after one. Times count from the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Turn {
    ends: Duration,
    /// A request before this time counts as "without a pause". It is zero if there was a request since the last commit.
    pause_begins: Duration,
    /// Whether the last writer came without a pause after the commit before it.
    is_busy: bool,
}

impl Turn {
    /// Starts a turn, when the cluster lock arrives.
    pub fn begin(&mut self, now: Duration, length: Duration) {
        self.ends = now + length;
    }

    /// Records a request for the write lock. Only the first one after a commit counts: a writer that has waited for
    /// another node sleeps and asks again, because its snapshot is old (`btreeBeginTrans`, btree.c).
    pub fn note_request(&mut self, now: Duration) {
        if !self.pause_begins.is_zero() {
            self.is_busy = now < std::mem::take(&mut self.pause_begins);
        }
    }

    /// Records a commit in a turn of `length`, and returns the time until which the lock stays reserved.
    pub fn note_commit(&mut self, now: Duration, length: Duration) -> Duration {
        self.pause_begins = now + length / PAUSES_PER_TURN;
        if self.is_busy && now < self.ends { self.pause_begins } else { now }
    }
}
