//! Passes events to the gate of a database, and carries out the effects that it returns.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::lifecycle::{Database, Deferred};
use super::state::State;
use crate::counters::count;
use crate::settings::turn;
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate::{Conditions, Effect, Event};

impl Database {
    /// Handles one event and all its effects.
    pub(crate) fn step(self: &Arc<Self>, event: Event) {
        self.with_state(|state, deferred| self.step_in(state, event, deferred));
    }

    /// Like [`Self::step`], for a caller that holds the mutex.
    pub(super) fn step_in(
        self: &Arc<Self>,
        state: &mut State,
        event: Event,
        deferred: &mut Deferred,
    ) {
        if let Event::Unlock(request) = &event
            && state.journal_choice.is_ended_by(*request)
        {
            state.resume_wal(&self.storage);
        }
        let conditions = self.conditions(state);
        for effect in state.gate.step(&conditions, event) {
            self.carry_out(state, effect, deferred);
        }
        self.note_if_shown(state);
        state.record_for_restart(&self.storage, false);
        self.finish_inherited(state, deferred);
        self.stepped.notify_all();
    }

    fn conditions(&self, state: &State) -> Conditions {
        let shared = &self.shared;
        let ticket =
            Ticket { boot: shared.proposer.boot(), number: shared.tickets.load(Ordering::Relaxed) };
        Conditions {
            now: shared.now(),
            mode: self.storage.gate_mode(),
            term: self.leadership().term,
            in_touch: shared.group.in_touch(),
            closed: shared.is_closed_to_writers() || !shared.is_granted(&self.name),
            applied: shared.applied.borrow().index,
            has_leftovers: state.has_leftovers(&self.storage),
            ticket,
            lock_wait: shared.settings.now().lock_wait,
            turn: turn(shared.other_nodes.load(Ordering::Relaxed)),
        }
    }

    fn carry_out(self: &Arc<Self>, state: &mut State, effect: Effect, deferred: &mut Deferred) {
        match effect {
            Effect::Answer { id, answer } => self.answer(state, id, answer, deferred),
            Effect::BeginWrite { id } => self.begin_write(state, id, deferred),
            Effect::EndWrite { pid, committed } => self.end_write(state, pid, committed, deferred),
            Effect::HideChanges => deferred.task(self, Self::hide_changes),
            Effect::RemoveChanges => deferred.task(self, Self::remove_changes),
            Effect::Doomed { pid } => {
                count(&self.shared.counters.doomed);
                tracing::warn!(
                    database = %self.name, pid,
                    "another node committed while this application held the write lock; its \
                     transaction will fail and can be repeated"
                );
            }
            Effect::Checkpoint { id } => {
                deferred.task(self, move |database| database.checkpoint_for(id));
            }
            Effect::Apply => deferred.apply = true,
            Effect::Convert => deferred.task(self, Self::switch_to_wal),
            Effect::CallLeader { ticket } => {
                self.shared.tickets.fetch_max(ticket.number + 1, Ordering::Relaxed);
                self.shared.other_nodes.store(self.shared.group.others().len(), Ordering::Relaxed);
                self.shared.runtime.spawn(Arc::clone(self).call_leader(ticket));
            }
            Effect::Release { ticket, term } => self.shared.tell_release(&self.name, term, ticket),
            Effect::After { time, event } => self.after(time, |database| database.step(event)),
            Effect::WhenApplied { index } => self.tell_when_applied(index),
            Effect::Changed => {
                self.note_use(state);
                self.applied.notify_waiters();
            }
        }
    }
}
