//! The cluster's lock, between this node and the leader.

use std::time::Duration;

use super::cluster_lock::{ClusterLock, Held, RESERVATION};
use super::event::{Effect, Event};
use super::state::{Gate, Tail};
use super::step::Step;
use crate::cluster::Ticket;

/// How long this node keeps asking the leader after the application got EAGAIN, because the application retries soon.
const WANTED_FOR: Duration = Duration::from_millis(400);

impl Gate {
    /// Asks the leader for the lock, unless this node has it or is asking already.
    pub(super) fn ask_cluster(&mut self, step: &mut Step<'_>) {
        match self.cluster {
            ClusterLock::Asking { .. } => return,
            ClusterLock::Held(held) if held.term == step.at.term => return,
            ClusterLock::Held(_) | ClusterLock::None => {}
        }
        let ticket = step.at.ticket;
        self.cluster = ClusterLock::Asking { ticket };
        step.effects.push(Effect::CallLeader { ticket });
    }

    pub(super) fn not_granted(&mut self, ticket: Ticket, step: &mut Step<'_>) {
        let at = step.at;
        let is_asking = self.cluster == ClusterLock::Asking { ticket };
        let is_wanted = self.asking.is_some()
            || self.wanted.is_some_and(|wanted| at.now.saturating_sub(wanted) < WANTED_FOR);
        if is_asking && is_wanted {
            return step.effects.push(Effect::CallLeader { ticket });
        }
        if is_asking {
            self.cluster = ClusterLock::None;
        }
        step.effects.push(Effect::Release { ticket, term: at.term });
    }

    pub(super) fn granted(&mut self, ticket: Ticket, term: u64, index: u64, step: &mut Step<'_>) {
        if self.cluster != (ClusterLock::Asking { ticket }) {
            return step.effects.push(Effect::Release { ticket, term });
        }
        let recalled = self.recalled_early.take() == Some(ticket);
        let reserved_until = step.at.now + RESERVATION;
        self.cluster = ClusterLock::Held(Held { ticket, term, index, reserved_until, recalled });
        self.turn.begin(step.at.now, step.at.turn);
        if !self.advance(step) {
            self.advance_when_applied(step);
        }
        self.give_back_if_recalled(step);
    }

    /// Arranges a wake-up if this node has the lock but its log is behind. If none of the missing entries concerns this
    /// database, nothing else wakes the waiting request.
    pub(super) fn advance_when_applied(&self, step: &mut Step<'_>) {
        if let ClusterLock::Held(held) = self.cluster
            && self.asking.is_some()
            && step.at.applied < held.index
        {
            step.effects.push(Effect::WhenApplied { index: held.index });
        }
    }

    pub(super) fn recalled(&mut self, ticket: Ticket, term: u64, step: &mut Step<'_>) {
        match &mut self.cluster {
            ClusterLock::Held(held) if held.ticket == ticket => {
                held.recalled = true;
                self.give_back_if_recalled(step);
            }
            ClusterLock::Asking { ticket: asking } if *asking == ticket => {
                self.recalled_early = Some(ticket);
            }
            _ => step.effects.push(Effect::Release { ticket, term }),
        }
    }

    /// Rule 15: a recalled lock is released at once, unless an application is writing, commits are pending, or the lock is
    /// still reserved.
    pub(super) fn give_back_if_recalled(&mut self, step: &mut Step<'_>) {
        let ClusterLock::Held(held) = self.cluster else { return };
        let has_pending_commits = matches!(self.tail, Tail::Pending { .. });
        if !held.recalled || self.hold.is_some() || self.converting || has_pending_commits {
            return;
        }
        if held.is_reserved(step.at.now) {
            let time = held.reserved_until.saturating_sub(step.at.now);
            return step.effects.push(Effect::After { time, event: Event::ReservationOver });
        }
        self.give_back(step);
        if self.asking.is_some() {
            self.ask_cluster(step);
        }
    }

    /// Makes a recall wait until `until`, counted from the node's start.
    pub fn reserve(&mut self, until: Duration) {
        if let ClusterLock::Held(held) = &mut self.cluster {
            held.reserved_until = until;
        }
    }

    /// Lets the cluster's lock go, if this node has it.
    pub(super) fn give_back(&mut self, step: &mut Step<'_>) {
        if let ClusterLock::Held(Held { ticket, term, .. }) = self.cluster {
            self.cluster = ClusterLock::None;
            step.effects.push(Effect::Release { ticket, term });
        }
    }

    /// Tells a new leader whether this node holds the lock, so that it is not granted twice (Rule 14). The lock then
    /// belongs to the new term.
    pub fn held_from(&mut self, term: u64) -> Option<Ticket> {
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
