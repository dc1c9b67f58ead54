//! This node's side of the *cluster lock*: the leader's permission for one node at a time to write a database.
//!
//! The [`Gate`], which decides who may use one database on this node, gives an application SQLite's write lock only
//! while the node has the cluster lock. This file asks the leader for that lock, handles the answers, and gives the
//! lock back. It sends nothing itself, but pushes [`Effect`]s for the gate's caller. The leader's side is
//! [`crate::cluster::WriteLocks`].
//!
//! 1. The node asks with a new [`Ticket`], which all messages about this request carry (`request_cluster_lock`).
//! 2. The leader answers "not yet" (`on_not_granted`), or grants the lock (`on_granted`). The grant names the database's
//!    last log entry, which the node applies before anybody writes.
//! 3. The lock stays on the node between transactions, so a node that keeps writing asks only once.
//! 4. The leader *recalls* the lock when another node wants it (`on_recalled`).
//! 5. The node gives it back as soon as no transaction needs it (`release_if_recalled`), even if local programs wait.
//!    It puts that off only while the lock is *reserved* ([`Held::reserved_until`]).
//!
//! A [`Step`] has the node's present conditions, such as the time and the Raft term, and collects the effects. Of the
//! gate's fields, `awaiting_cluster_lock` is the local program's request that waits for this lock, and `hold` is its
//! transaction once it writes. `tail` has the commits that the log has not decided yet.
//!
//! # Rules
//!
//! - **A lock is used before it moves on.** `on_granted` reserves it for [`RESERVATION`] (250 ms). Otherwise it would
//!   move on while SQLite sleeps between two retries, two busy nodes would take it from each other, and neither would
//!   write. Each commit then sets a new, much shorter reservation ([`super::turn`]).
//! - **A slow node can finish a change of files.** The daemon extends the reservation for its own transactions
//!   ([`Gate::reserve`]). Otherwise a slow node would commit nothing for as long as another one changes files.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::event::Event;
use super::state::{Gate, Tail};
use super::step::Step;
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
        match self.cluster_lock {
            ClusterLock::Asking { .. } => return,
            ClusterLock::Held(held) if held.term == step.conditions.term => return,
            // A lock from an earlier term that was not reported to the present leader counts for nothing.
            ClusterLock::Held(_) | ClusterLock::None => {}
        }
        let ticket = step.conditions.next_ticket;
        self.cluster_lock = ClusterLock::Asking { ticket };
        step.effects.push(Effect::RequestClusterLock { ticket });
    }

    /// Handles the leader's "not yet". Asks again if an application still wants the lock, and otherwise withdraws the
    /// request.
    pub(super) fn on_not_granted(&mut self, ticket: Ticket, step: &mut Step<'_>) {
        let conditions = step.conditions;
        let is_current_request = self.cluster_lock == ClusterLock::Asking { ticket };
        let is_wanted = self.awaiting_cluster_lock.is_some()
            || self
                .last_write_request_at
                .is_some_and(|wanted| conditions.now.saturating_sub(wanted) < WANTED_FOR);
        if is_current_request && is_wanted {
            return step.effects.push(Effect::RequestClusterLock { ticket });
        }
        if is_current_request {
            self.cluster_lock = ClusterLock::None;
        }
        step.effects.push(Effect::ReleaseClusterLock { ticket, term: conditions.term });
    }

    /// Handles the arrival of the lock. A lock that this node has stopped asking for is returned at once.
    pub(super) fn on_granted(
        &mut self,
        ticket: Ticket,
        term: u64,
        index: u64,
        step: &mut Step<'_>,
    ) {
        if self.cluster_lock != (ClusterLock::Asking { ticket }) {
            return step.effects.push(Effect::ReleaseClusterLock { ticket, term });
        }
        let recalled = self.recalled_early.take() == Some(ticket);
        let reserved_until = step.conditions.now + RESERVATION;
        self.cluster_lock =
            ClusterLock::Held(Held { ticket, term, index, reserved_until, recalled });
        // This starts the node's *turn*, within which each commit can renew the reservation.
        self.turn.begin(step.conditions.now, step.conditions.turn_length);
        // The waiting application gets its write lock now, unless this node has not applied the entry `index` yet.
        self.try_answer_writer(step);
        if self.awaiting_cluster_lock.is_some() {
            self.wake_when_log_applied(step);
        }
        self.release_if_recalled(step);
    }

    /// Arranges a wake-up for the waiting request if this node has the lock, but has not applied the log up to the
    /// lock's `index`. If none of the missing entries concerns this database, the gate would otherwise hear of none.
    pub(super) fn wake_when_log_applied(&self, step: &mut Step<'_>) {
        if let ClusterLock::Held(held) = self.cluster_lock
            && self.awaiting_cluster_lock.is_some()
            && step.conditions.log_applied_index < held.index
        {
            step.effects.push(Effect::WhenApplied { index: held.index });
        }
    }

    /// Handles the leader's demand to give the lock back.
    pub(super) fn on_recalled(&mut self, ticket: Ticket, term: u64, step: &mut Step<'_>) {
        match &mut self.cluster_lock {
            ClusterLock::Held(held) if held.ticket == ticket => {
                held.recalled = true;
                self.release_if_recalled(step);
            }
            ClusterLock::Asking { ticket: asking } if *asking == ticket => {
                // The recall has overtaken the answer that grants the lock.
                self.recalled_early = Some(ticket);
            }
            // This node does not have the lock by that ticket, so tell the leader that it is free.
            _ => step.effects.push(Effect::ReleaseClusterLock { ticket, term }),
        }
    }

    /// Releases a recalled lock, unless it is in use or reserved. If a local request is waiting, the node then queues
    /// for the lock again.
    pub(super) fn release_if_recalled(&mut self, step: &mut Step<'_>) {
        let ClusterLock::Held(held) = self.cluster_lock else { return };
        // With write-behind, commits have returned to their writers before the log has them.
        let has_pending_commits = matches!(self.tail, Tail::Pending { .. });
        let has_open_transaction = self.hold.is_some();
        let is_in_use = has_open_transaction || self.is_switching_to_wal || has_pending_commits;
        if !held.recalled || is_in_use {
            return;
        }
        if held.is_reserved(step.conditions.now) {
            let time = held.reserved_until.saturating_sub(step.conditions.now);
            return step.effects.push(Effect::After { time, event: Event::ReservationOver });
        }
        self.release_cluster_lock(step);
        if self.awaiting_cluster_lock.is_some() {
            self.request_cluster_lock(step);
        }
    }

    /// Reserves the lock until `until`, counted from the node's start. This replaces any reservation, even a longer one.
    pub fn reserve(&mut self, until: Duration) {
        if let ClusterLock::Held(held) = &mut self.cluster_lock {
            held.reserved_until = until;
        }
    }

    /// Returns the cluster lock to the leader, if this node has it.
    pub(super) fn release_cluster_lock(&mut self, step: &mut Step<'_>) {
        if let ClusterLock::Held(Held { ticket, term, .. }) = self.cluster_lock {
            self.cluster_lock = ClusterLock::None;
            step.effects.push(Effect::ReleaseClusterLock { ticket, term });
        }
    }

    /// Answers the new leader of `term`, which collects the held locks so that it grants none twice. Returns the ticket
    /// if this node holds the lock, which then belongs to the new term.
    pub fn report_to_new_leader(&mut self, term: u64) -> Option<Ticket> {
        match &mut self.cluster_lock {
            ClusterLock::Held(held) if held.term <= term => {
                held.term = term;
                held.recalled = false;
                Some(held.ticket)
            }
            _ => None,
        }
    }
}
