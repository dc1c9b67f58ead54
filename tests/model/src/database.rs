//! The database on one node: the program's own gate, and around it what `commit` does by its effects.
//!
//! The clock stays at 0, except in the separate actions in which a timer expires.

use std::time::Duration;

use crate::application::Habit;
use crate::breaks::Break;
use crate::world::{App, Message, Told, World, Writing, Wrong, counter};
use litefs_py_base::ports::LockFile;
use litefs_py_base::{Boot, EntryId, Incarnation, TransactionId};
use litefs_py_logic::cluster::{
    Command, Commit, Effect as Judged, Payload, RESERVATION, Ticket, Verdict,
};
use litefs_py_logic::gate::cluster_lock::{ClusterLock, Held};
use litefs_py_logic::gate::request::RequestId;
use litefs_py_logic::gate::{Answer, Conditions, Effect, Event, Phase, Queued};

/// Longer than every timer of the gate.
const LONG: Duration = Duration::from_secs(10);

/// A node has one application, which has one request at a time.
pub const REQUEST: RequestId = RequestId(0);

/// Of every database.
const PAGE_SIZE: u32 = 4096;

impl World {
    /// `Database::step`.
    pub fn step_gate(&mut self, node: usize, event: Event) {
        self.step_gate_at(node, Duration::ZERO, event);
    }

    fn step_gate_at(&mut self, node: usize, now: Duration, event: Event) {
        let sees_leftovers = !self.is(Break::KeepsLeftovers);
        let state = &mut self.nodes[node];
        let is_dirty = state.database.writing.is_some_and(|writing| writing.dirty);
        let at = Conditions {
            now,
            mode: state.habit.mode(),
            term: state.raft.term,
            reaches_quorum: true,
            is_closed_to_writers: false,
            log_applied_index: state.applied() as u64,
            has_uncommitted_changes: is_dirty && sees_leftovers,
            next_ticket: Ticket { boot: Boot(state.boot), number: state.tickets + 1 },
            lock_wait: Duration::ZERO,
            turn_length: Duration::ZERO,
        };
        for effect in state.database.gate.step(&at, event) {
            self.carry_out(node, effect);
        }
        self.keep_a_recalled_lock(node);
    }

    fn carry_out(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Answer { answer: Answer::Granted, .. }
            | Effect::Apply
            | Effect::After { .. }
            | Effect::Doomed { .. }
            | Effect::WakeWaiters => {}
            Effect::SendTail | Effect::UndoTail => {
                unreachable!("tests/pending.rs has the pending commits")
            }
            Effect::Answer { .. } => {
                let state = &mut self.nodes[node];
                // The others have locks to give back.
                state.app = if state.habit == Habit::Wal { App::Idle } else { App::Answered };
            }
            Effect::BeginWrite { .. } => self.begin_write(node),
            Effect::EndWrite { committed, .. } => {
                let database = &mut self.nodes[node].database;
                database.writing = None;
                if committed {
                    database.shown = database.head;
                }
            }
            Effect::RequestClusterLock { ticket } => {
                self.nodes[node].tickets = ticket.number;
                self.nodes[node].database.calling = None;
            }
            Effect::ReleaseClusterLock { ticket, term } => self.tell_release(node, term, ticket),
            Effect::WhenApplied { index } => self.nodes[node].database.awaited = Some(index),
            Effect::HideChanges => self.nodes[node].database.to_hide = true,
            Effect::RemoveChanges => self.nodes[node].database.to_remove = true,
            Effect::SwitchToWal | Effect::Checkpoint { .. } => unreachable!("{effect:?}"),
        }
    }

    // ---- the application ----------------------------------------------------------------------

    /// It asks for the write lock.
    pub fn ask_to_write(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        state.app = App::Waiting;
        if self.is(Break::LeaderAsksNobody) && self.nodes[node].reign.is_some() {
            let state = &mut self.nodes[node];
            let ticket = Ticket { boot: Boot(state.boot), number: 0 };
            let term = state.raft.term;
            let index = state.database.gate.visible_index;
            let reserved_until = RESERVATION;
            let held = Held { ticket, term, index, reserved_until, recalled: false };
            state.database.gate.cluster_lock = ClusterLock::Held(held);
        }
        self.lock_to_write(node);
    }

    /// `lock_wait` is over: EAGAIN. The leader keeps the node's place.
    pub fn lock_wait_over(&mut self, node: usize) {
        self.left.retreats -= 1;
        self.step_gate(node, Event::RequestTimerFired { id: REQUEST });
    }

    fn begin_write(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let database = &mut state.database;
        // The base comes from the live wal-index.
        let base = database.head;
        database.writing = Some(Writing::on(base, counter(database.cached.unwrap_or(base))));
        state.app = App::Writing;
        let recalled =
            matches!(database.gate.cluster_lock, ClusterLock::Held(held) if held.recalled);
        if recalled && !database.reserved {
            self.did_wrong(Wrong::UsedARecalledLock);
        }
    }

    /// The operation that completes its transaction is withheld.
    pub fn commit_point(&mut self, node: usize) {
        self.step_gate(node, Event::CommitPoint);
    }

    /// `exclusive_use::begin_next`. The application does not read again, but goes on from what it wrote itself.
    pub fn begin_next(&mut self, node: usize, file: LockFile) {
        let is_spared = self.is(Break::NextTransactionIsNotDoomed);
        let database = &mut self.nodes[node].database;
        database.gate.next_transaction(file);
        database.shown = database.head;
        let next =
            |last: Writing| Writing { is_next: true, ..Writing::on(database.head, last.read + 1) };
        database.writing = database.writing.map(next);
        let Some(hold) = &mut database.gate.hold else { return };
        if is_spared {
            hold.phase = Phase::Writing;
        }
        if hold.phase == Phase::Writing && !database.gate.queue.is_empty() {
            self.did_wrong(Wrong::WentOnBehindTheLog);
        }
    }

    /// `Database::hide_changes`.
    pub fn hide_changes(&mut self, node: usize) {
        let stays = self.is(Break::ShowsAnOpenOutcome);
        let database = &mut self.nodes[node].database;
        database.to_hide = false;
        if database.gate.has_hidden_changes() {
            database.has_overlay &= stays;
            self.step_gate(node, Event::ChangesHidden);
        }
    }

    /// `Database::remove_changes`.
    pub fn remove_changes(&mut self, node: usize) {
        let database = &mut self.nodes[node].database;
        database.to_remove = false;
        database.has_overlay = false;
        database.writing = None;
        self.step_gate(node, Event::ChangesRemoved);
    }

    // ---- verdicts -------------------------------------------------------------------------------

    /// The withheld write is done, and answered.
    pub fn accepted(
        &mut self,
        node: usize,
        id: TransactionId,
        incarnation: Incarnation,
        index: u64,
    ) {
        let database = &mut self.nodes[node].database;
        let committing = database.writing.as_mut().and_then(|writing| writing.committing.take());
        let Some((_, new)) = committing else { return };
        database.head = new;
        database.has_overlay = false;
        database.cached = database.cached.map(|_| new);
        database.reserved = false;
        self.tell(node, id, Told::Committed);
        self.step_gate(node, Event::Committed { incarnation, index });
    }

    pub fn refused(&mut self, node: usize, id: TransactionId) {
        self.tell(node, id, Told::Refused);
        self.step_gate(node, Event::CommitRefused);
    }

    pub fn outcome_open(&mut self, node: usize, id: TransactionId) {
        self.tell(node, id, Told::Open);
        self.step_gate(node, Event::FailedBeforeVerdict);
    }

    pub fn settled(&mut self, node: usize) {
        self.step_gate(node, Event::LateVerdict);
        if self.is(Break::OneFailureDooms) {
            self.nodes[node].database.gate.doom_in_any_phase();
        }
    }

    // ---- the log --------------------------------------------------------------------------------

    /// `AllDatabases::command`: one entry of the log, in order.
    pub fn command(&mut self, node: usize, index: u64, command: &Command, effect: Judged) {
        let verdict = effect.verdict();
        let fresh = !matches!(effect, Judged::Duplicate(_));
        if let (Command::Commit(commit), Verdict::Accepted { incarnation, .. }, true) =
            (command, verdict, fresh)
        {
            if !self.decide_at(node, commit.id, verdict, index)
                && !self.took_for_its_own(node, commit, verdict, index)
            {
                self.enqueue(node, index, commit, incarnation);
            }
        } else {
            self.decide_at(node, command.id(), verdict, index);
        }
        self.proposal_finished(node, command.id());
    }

    fn decide_at(&mut self, node: usize, id: TransactionId, verdict: Verdict, index: u64) -> bool {
        id.node.0 as usize == node && self.decide(id, verdict, index)
    }

    fn took_for_its_own(
        &mut self,
        node: usize,
        commit: &Commit,
        verdict: Verdict,
        index: u64,
    ) -> bool {
        match self.committing_to(node, commit.new) {
            Some(own) if self.is(Break::TakesPositionForIdentity) => {
                self.decide(own, verdict, index)
            }
            _ => false,
        }
    }

    fn enqueue(&mut self, node: usize, index: u64, commit: &Commit, incarnation: Incarnation) {
        let phase = |world: &Self| world.nodes[node].database.gate.hold.map(|hold| hold.phase);
        let was_writing = phase(self) == Some(Phase::Writing);
        let payload = Payload::Inline(bytes::Bytes::new());
        let entry = EntryId { term: 0, index };
        let new = commit.new;
        let since = Duration::ZERO;
        self.nodes[node].database.bases.insert(index, commit.base);
        self.step_gate(
            node,
            Event::RemoteTransaction(Queued {
                entry,
                incarnation,
                position_after: new,
                page_size: PAGE_SIZE,
                payload,
                since,
            }),
        );
        let dooms = !self.is(Break::DoesNotDoom) && !self.is(Break::AppliesBeneathAHold);
        if let Some(hold) = &mut self.nodes[node].database.gate.hold
            && was_writing
            && !dooms
        {
            hold.phase = Phase::Writing;
        }
    }

    /// The log has gone on; somebody may have waited for that.
    pub fn log_applied(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let applied = state.applied() as u64;
        if state.database.awaited.take_if(|index| *index <= applied).is_some() {
            self.step_gate(node, Event::LogApplied);
        }
    }

    /// Whether [`Self::apply_queued`] would apply something: nobody holds the write lock here.
    pub fn may_apply_queued(&self, node: usize) -> bool {
        let gate = &self.nodes[node].database.gate;
        let free = gate.hold.is_none() || self.is(Break::AppliesBeneathAHold);
        free && !gate.queue.is_empty()
    }

    /// `Database::apply_queued`: one transaction.
    pub fn apply_queued(&mut self, node: usize) {
        let mode = self.nodes[node].habit.mode();
        let beneath = self.nodes[node].database.gate.hold.is_some();
        let database = &mut self.nodes[node].database;
        let queued = if beneath {
            database.gate.queue.pop_front()
        } else {
            database.gate.begin_to_apply(mode, PAGE_SIZE)
        };
        let Some(queued) = queued else { return };
        let head = database.head;
        let base = database.bases.remove(&queued.entry.index);
        database.head = queued.position_after;
        database.shown = queued.position_after;
        if beneath {
            self.did_wrong(Wrong::AppliedBeneathAHold);
        }
        if Some(head) != base {
            self.did_wrong(Wrong::AppliedOnAnotherBase);
        }
        let incarnation = queued.incarnation;
        let index = queued.entry.index;
        self.step_gate(node, Event::TransactionApplied { incarnation, index });
    }

    // ---- the cluster's lock -----------------------------------------------------------------------

    /// `Database::call_leader`.
    pub fn ask_leader(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let ClusterLock::Asking { ticket } = state.database.gate.cluster_lock else { return };
        let term = state.raft.term;
        let Some(to) = state.raft.leader else { return };
        let again = state.database.calling.filter(|(asked, _)| *asked == term);
        let call = again.map_or(0, |(_, call)| call + 1);
        state.database.calling = Some((term, call));
        if again.is_some() {
            self.left.repeats -= 1;
        }
        if to == node {
            self.request(to, term, node, ticket, call);
        } else {
            self.network.insert(Message::Lock { to, term, from: node, ticket, call });
        }
    }

    /// The answer to a call of `ask_leader`, if it still waits for that one.
    pub fn answered(&mut self, node: usize, term: u64, ticket: Ticket, call: u8, index: u64) {
        let database = &mut self.nodes[node].database;
        if database.gate.cluster_lock != (ClusterLock::Asking { ticket }) {
            return;
        }
        let calling = &mut database.calling;
        if calling.take_if(|calling| *calling == (term, call)).is_some() {
            database.reserved = true;
            self.step_gate(node, Event::ClusterLockGranted { ticket, term, index });
        }
    }

    /// The leader has not granted it, and nobody here wants the lock any more.
    pub fn wish_over(&mut self, node: usize) {
        self.left.retreats -= 1;
        let database = &mut self.nodes[node].database;
        let ClusterLock::Asking { ticket } = database.gate.cluster_lock else { return };
        database.calling = None;
        self.step_gate_at(node, LONG, Event::ClusterLockNotGranted { ticket });
    }

    pub fn recalled(&mut self, node: usize, term: u64, ticket: Ticket) {
        self.step_gate(node, Event::ClusterLockRecalled { ticket, term });
    }

    /// Whether the end of the reservation would change something, because the lock has been recalled.
    pub fn is_reserved_and_recalled(&self, node: usize) -> bool {
        let database = &self.nodes[node].database;
        database.gate.hold.is_none()
            && matches!(database.gate.cluster_lock, ClusterLock::Held(held)
                if held.recalled && held.is_reserved(Duration::ZERO))
    }

    pub fn reservation_over(&mut self, node: usize) {
        self.nodes[node].database.reserved = false;
        self.step_gate_at(node, RESERVATION, Event::ReservationOver);
    }

    /// With [`Break::WaitersBeatARecall`] the reservation never ends.
    fn keep_a_recalled_lock(&mut self, node: usize) {
        if self.is(Break::WaitersBeatARecall)
            && let ClusterLock::Held(held) = &mut self.nodes[node].database.gate.cluster_lock
        {
            held.reserved_until = LONG;
        }
    }

    /// `Shared::tell_release`: to the leader of `term`, if it still leads.
    fn tell_release(&mut self, node: usize, term: u64, ticket: Ticket) {
        let raft = &self.nodes[node].raft;
        let Some(to) = raft.leader.filter(|_| raft.term == term) else { return };
        if to == node {
            self.release(to, term, node, ticket);
        } else {
            self.network.insert(Message::Unlock { to, term, from: node, ticket });
        }
    }

    /// A new leader asks. What is held is held from it now.
    pub fn held_from(&mut self, node: usize, term: u64) -> Option<Ticket> {
        let ticket = self.nodes[node].database.gate.report_to_new_leader(term)?;
        // Until the leader has said so.
        self.lost.insert((term, node), ticket);
        Some(ticket)
    }
}
