//! Hands events to the gate of a database, and carries out what it wants done.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::state::{Database, Later, State};
use super::writing::Follow;
use crate::cluster::Ticket;
use crate::commit::counters::count;
use crate::commit::gate::{Conditions, Effect, Event, Mode, Phase};
use crate::commit::settings::TURN;
use crate::store::JournalMode;

impl Database {
    /// One event, and all that follows from it.
    pub(in crate::commit) fn step(self: &Arc<Self>, event: Event) {
        self.with_state(|state, later| self.step_in(state, event, later));
    }

    pub(super) fn with_state<T>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut State, &mut Later) -> T,
    ) -> T {
        let mut later = Later::default();
        let value = work(&mut self.state.lock(), &mut later);
        later.run(self);
        value
    }

    pub(in crate::commit) fn step_in(
        self: &Arc<Self>,
        state: &mut State,
        event: Event,
        later: &mut Later,
    ) {
        if let Event::Unlock(request) = &event {
            self.stop_reading_without_wal(state, *request);
        }
        let conditions = self.conditions(state);
        for effect in state.gate.step(&conditions, event) {
            self.carry_out(state, effect, later);
        }
        self.note_if_shown(state);
        self.keep_users(state, false);
        self.finish_inherited(state, later);
        self.stepped.notify_all();
    }

    fn conditions(&self, state: &State) -> Conditions {
        let shared = &self.shared;
        let ticket =
            Ticket { boot: shared.proposer.boot(), number: shared.tickets.load(Ordering::Relaxed) };
        Conditions {
            now: shared.now(),
            mode: self.gate_mode(),
            term: self.leadership().term,
            in_touch: shared.group.in_touch(),
            closed: shared.is_closed_to_writers() || !shared.is_granted(&self.name),
            applied: shared.applied.borrow().index,
            has_leftovers: self.has_leftovers(state),
            ticket,
            lock_wait: shared.settings.now().lock_wait,
            turn: TURN,
        }
    }

    pub(in crate::commit) fn gate_mode(&self) -> Mode {
        match self.mode() {
            JournalMode::Wal => Mode::Wal,
            JournalMode::Rollback if self.store.pages() == 0 => Mode::Empty,
            // Programs have chosen it.
            JournalMode::Rollback if self.store.is_wal_unused() => Mode::Rollback,
            // Reading changes no byte of a file.
            JournalMode::Rollback if self.commit_time().is_some_and(|time| time.is_copy) => {
                Mode::Rollback
            }
            JournalMode::Rollback if self.shared.settings.now().turn_to_wal => Mode::New,
            JournalMode::Rollback => Mode::Rollback,
        }
    }

    /// Whether the writer with a rollback journal has changed pages, or left a journal that SQLite would play back.
    fn has_leftovers(&self, state: &State) -> bool {
        let Some(hold) = state.gate.hold.as_ref().filter(|hold| hold.has_journal()) else {
            return false;
        };
        let dirty = match state.writing.as_ref().map(|writing| &writing.follow) {
            Some(Follow::Journal(follow)) => follow.dirty,
            _ => false,
        };
        !matches!(hold.phase, Phase::Committed { .. }) && (dirty || self.journal_is_hot())
    }

    fn carry_out(self: &Arc<Self>, state: &mut State, effect: Effect, later: &mut Later) {
        match effect {
            Effect::Answer { id, answer } => self.answer(state, id, answer, later),
            Effect::BeginWrite { id } => self.begin_write(state, id, later),
            Effect::EndWrite { pid, committed } => self.end_write(state, pid, committed, later),
            Effect::HideChanges => later.task(self, Self::hide_changes),
            Effect::RemoveChanges => later.task(self, Self::remove_changes),
            Effect::Doomed { pid } => {
                count(&self.shared.counters.doomed);
                tracing::warn!(
                    database = %self.name, pid,
                    "another node committed while this application held the write lock; its \
                     transaction will fail and can be repeated"
                );
            }
            Effect::Checkpoint { id } => {
                later.task(self, move |database| database.checkpoint_for(id));
            }
            Effect::Apply => later.apply = true,
            Effect::Convert => later.task(self, Self::convert_to_wal),
            Effect::CallLeader { ticket } => {
                self.shared.tickets.fetch_max(ticket.number + 1, Ordering::Relaxed);
                self.shared.runtime.spawn(Arc::clone(self).call_leader(ticket));
            }
            Effect::Release { ticket, term } => self.shared.tell_release(&self.name, term, ticket),
            Effect::After { time, event } => self.after(time, |database| database.step(event)),
            Effect::WhenApplied { index } => self.tell_when_applied(index),
            Effect::Changed => {
                self.put_away_later(state);
                self.applied.notify_waiters();
            }
        }
    }
}
