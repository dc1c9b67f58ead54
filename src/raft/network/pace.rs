//! Decides when one follower gets entries, and when it is told how far the log is committed.
//!
//! Every append request carries the commit index. After a commit, openraft also makes a request without entries, which is
//! called a *note* here. During a burst ([`super::pacer`]), the commit index in the requests advances only once in each
//! [`BATCH_INTERVAL`], so the follower applies many entries together. A lower commit index is always safe, because a
//! follower only ever raises its own (Raft paper, figure 2).
//!
//! A follower gets its own proposal, and the commit index that covers it, at once, because a COMMIT waits for them there.

use std::collections::VecDeque;
use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pacer::{BATCH_INTERVAL, Pacer, Service};
use crate::types::{Entry, LogId, Payload, Proposal, Types};

type Request = AppendEntriesRequest<Types>;

pub struct Pace {
    pacer: Arc<Pacer>,
    to: u64,
    wake: Arc<Notify>,
    /// When a request last had the newest entry. A follower that is behind gets its requests without a pause.
    caught_up_at: Option<Instant>,
    /// The commit index that the follower was told, and when it last advanced.
    told: Option<(LogId, Instant)>,
    /// The follower's own proposals, until it has been told that they are committed.
    proposals: VecDeque<u64>,
    /// A note with a higher commit index than `told`.
    held: Option<Request>,
}

impl Pace {
    pub fn new(pacer: Arc<Pacer>, to: u64) -> Self {
        let wake = pacer.open(to);
        let proposals = VecDeque::new();
        Self { pacer, to, wake, caught_up_at: None, told: None, proposals, held: None }
    }

    /// Completes when [`Self::pause_ends`] or [`Self::note_due`] may have become earlier.
    pub async fn hurried(&self) {
        self.wake.notified().await;
    }

    pub fn note_acknowledged(&self, index: u64) {
        self.pacer.note_acknowledged(self.to, index);
    }

    /// Until then the next request of openraft is not taken, so that its entries accumulate.
    pub fn pause_ends(&self, now: Instant) -> Option<Instant> {
        let ends = self.caught_up_at? + BATCH_INTERVAL;
        let pauses = now < ends && self.proposals.is_empty();
        (pauses && self.pacer.service(self.to, now) == Service::Spare).then_some(ends)
    }

    /// Takes the next request of openraft. Returns the request to send now, if any.
    pub fn pass(&mut self, mut request: Request, now: Instant) -> Option<Request> {
        let last = request.entries.last().map(|entry| entry.log_id);
        if let Some(last) = last {
            let newest = self.pacer.note_sent(last.index, now);
            self.caught_up_at = (last.index == newest).then_some(now);
            let own = request.entries.iter().filter(|entry| proposer(entry) == Some(self.to));
            self.proposals.extend(own.map(|entry| entry.log_id.index));
        }
        self.held = None;
        let Some((told, _)) = self.told.filter(|_| self.holds_back(&request, now)) else {
            self.note_told(&request, now);
            return Some(request);
        };
        if last.is_none() {
            self.held = Some(request);
            return None;
        }
        let leader_commit = request.leader_commit.replace(told);
        if leader_commit != Some(told) {
            let vote = request.vote;
            let entries = Vec::new();
            self.held = Some(Request { vote, prev_log_id: last, entries, leader_commit });
        }
        Some(request)
    }

    /// When the note that is held back must be sent.
    pub fn note_due(&self, now: Instant) -> Option<Instant> {
        let note = self.held.as_ref()?;
        let (_, told_at) = self.told?;
        Some(if self.holds_back(note, now) { told_at + BATCH_INTERVAL } else { now })
    }

    /// Takes the note that is held back, if it is due.
    pub fn take_note(&mut self, now: Instant) -> Option<Request> {
        self.note_due(now).filter(|due| *due <= now)?;
        let note = self.held.take()?;
        self.note_told(&note, now);
        Some(note)
    }

    fn holds_back(&self, request: &Request, now: Instant) -> bool {
        let is_awaited = self.proposals.front().is_some_and(|first| *first <= committed(request));
        !is_awaited
            && self.told.is_some_and(|(_, at)| now < at + BATCH_INTERVAL)
            && self.pacer.service(self.to, now) != Service::Immediate
    }

    fn note_told(&mut self, request: &Request, now: Instant) {
        if request.leader_commit > self.told.map(|(told, _)| told) {
            self.told = request.leader_commit.map(|told| (told, now));
        }
        let committed = committed(request);
        while self.proposals.pop_front_if(|first| *first <= committed).is_some() {}
    }
}

impl Drop for Pace {
    fn drop(&mut self) {
        self.pacer.close(self.to, &self.wake);
    }
}

fn committed(request: &Request) -> u64 {
    request.leader_commit.as_ref().map_or(0, |id| id.index)
}

fn proposer(entry: &Entry) -> Option<u64> {
    match &entry.payload {
        Payload::Normal(Proposal::Command(command)) => Some(command.id().node.0),
        Payload::Normal(Proposal::Change(_)) | Payload::Blank | Payload::Membership(_) => None,
    }
}

#[cfg(test)]
mod tests;
