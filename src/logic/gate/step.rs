//! One step of the gate: an event goes in, effects come out.

use super::event::{Answer, Conditions, Effect, Event};
use super::hold::Phase;
use super::request::RequestId;
use super::state::Gate;

/// The event that is being handled: its conditions, and the effects so far.
pub(super) struct Step<'a> {
    pub at: &'a Conditions,
    pub effects: Vec<Effect>,
}

impl Step<'_> {
    pub fn answer(&mut self, id: RequestId, answer: Answer) {
        self.effects.push(Effect::Answer { id, answer });
    }
}

impl Gate {
    /// Takes an event. The effects are to be carried out in their order, before the next event.
    pub fn step(&mut self, at: &Conditions, event: Event) -> Vec<Effect> {
        let mut step = Step { at, effects: Vec::new() };
        self.handle(event, &mut step);
        step.effects
    }
    fn handle(&mut self, event: Event, step: &mut Step<'_>) {
        match event {
            Event::Lock { id, request } => self.lock(id, request, step),
            Event::Unlock(request) => self.unlock(request, step),
            Event::WriteFailed(request) => self.write_failed(request),
            Event::TimeIsUp { id } => self.time_is_up(id, step),
            Event::AskAhead => self.ask_ahead(step),
            Event::Checkpointed { id, request } => self.checkpointed(id, request, step),
            Event::DaemonUnlock { slot, file, range } => {
                self.locks.unlock_for_daemon(slot, file, range);
                self.after_release(step);
            }
            Event::NotGranted { ticket } => self.not_granted(ticket, step),
            Event::Granted { ticket, term, index } => self.granted(ticket, term, index, step),
            Event::Recalled { ticket, term } => self.recalled(ticket, term, step),
            Event::ReservationOver => self.give_back_if_recalled(step),
            Event::LogApplied => drop(self.advance(step)),
            Event::CommitPoint => self.commit_point(),
            Event::NothingChanged => self.not_committed(Phase::Writing, step),
            Event::Committed { incarnation, index } => self.committed(incarnation, index, step),
            Event::Refused | Event::Settled => self.not_committed(Phase::Doomed, step),
            Event::OutcomeOpen => self.outcome_open(step),
            Event::ChangesHidden => self.changes_hidden(step),
            Event::ChangesRemoved => self.changes_removed(step),
            Event::WritesAgain => self.write_again(step),
            Event::Pending { last_frame } => self.pend(last_frame, step),
            Event::WriterSyncs => self.writer_syncs(),
            Event::TailCommitted { last_frame, index } => {
                self.tail_committed(last_frame, index, step);
            }
            Event::TailRefused => self.tail_refused(step),
            Event::TailUndone => self.tail_undone(step),
            Event::Queued(queued) => self.enqueue(queued, step),
            Event::Applied { incarnation, index } => self.applied(incarnation, index, step),
            Event::Installed { incarnation, index } => self.installed(incarnation, index, step),
            Event::WorkDone => self.work_done(step),
            Event::FellBehind { index } => self.fell_behind(index, step),
            Event::ConversionBegins { pid } => self.conversion_begins(pid, step),
            Event::ConversionEnds => self.conversion_ends(step),
            Event::Idle => self.give_back(step),
            Event::Deleted => self.delete(step),
        }
    }
}
