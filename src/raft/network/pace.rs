//! On the leader: batches the append requests to followers while entries come in quick succession, which is a *burst*.
//!
//! A follower spends most of its time on the message, the sync and the wake-ups of a request, however many entries it has.
//! So during a burst the leader holds back two things, each for at most [`BATCH_INTERVAL`]:
//! - The commit index, so that the follower applies many entries together. Every request carries it, and after a commit
//!   openraft also makes a request without entries, called a *commit notice* here. Sending a lower commit index is always
//!   safe, because a follower only ever raises its own (Raft paper, figure 2).
//! - The entries for a *spare*, which is a follower that the quorum does not need.
//!
//! A follower becomes a spare when enough others have acknowledged an entry before it. Those others must not be spares
//! themselves, so a quorum always gets each entry at once. If one of them fails or slows down, the spare's next batch is
//! acknowledged first, and it stops being a spare. A follower always gets the entries that it has proposed, and the commit
//! index that covers them, at once, because a COMMIT waits for them there.
//!
//! The [`Pacer`] watches all followers. The stream to each one passes openraft's requests through its own [`FollowerPace`].
//! This only delays messages, which a network may do too, so Raft's safety does not depend on it.

use std::collections::VecDeque;
use std::sync::Arc;

use openraft::raft::AppendEntriesRequest;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::pacer::{BATCH_INTERVAL, DeliveryMode, Pacer};
use crate::types::{Entry, LogId, Payload, Proposal, Types};

type Request = AppendEntriesRequest<Types>;

/// Holds back the requests of one stream to one follower, as the [`Pacer`] decides.
pub struct FollowerPace {
    pacer: Arc<Pacer>,
    /// The follower's id.
    to: u64,
    wake: Arc<Notify>,
    /// When the last request with entries was sent, if it had the leader's newest entry. It is `None` for a follower that is
    /// behind, which gets its requests without a pause.
    caught_up_at: Option<Instant>,
    /// The highest commit index that the follower was sent.
    sent_commit: Option<SentCommit>,
    /// The indexes of the entries that the follower has proposed, until it has been told that they are committed.
    proposals: VecDeque<u64>,
    /// A commit notice that is held back. It has a higher commit index than `sent_commit`.
    held_notice: Option<Request>,
}

/// A commit index, and when it was first sent to a follower.
#[derive(Clone, Copy)]
struct SentCommit {
    entry: LogId,
    at: Instant,
}

impl FollowerPace {
    pub fn new(pacer: Arc<Pacer>, to: u64) -> Self {
        let wake = pacer.open(to);
        let proposals = VecDeque::new();
        Self {
            pacer,
            to,
            wake,
            caught_up_at: None,
            sent_commit: None,
            proposals,
            held_notice: None,
        }
    }

    /// Completes when [`Self::pause_ends`] or [`Self::commit_notice_deadline`] may have become earlier.
    pub async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Notes that the follower has synced the entries up to `index`.
    pub fn note_acknowledged(&self, index: u64) {
        self.pacer.note_acknowledged(self.to, index);
    }

    /// The time until which the stream should take no further request from openraft, so that the entries accumulate into a
    /// batch. It is `None` unless the follower is a spare that is in such a pause.
    pub fn pause_ends(&self, now: Instant) -> Option<Instant> {
        let ends = self.caught_up_at? + BATCH_INTERVAL;
        let pauses = now < ends && self.proposals.is_empty();
        if pauses && self.pacer.delivery_mode(self.to, now) == DeliveryMode::Spare {
            Some(ends)
        } else {
            None
        }
    }

    /// Takes the next request of openraft, and returns what to send at once. While the commit index is held back, a request
    /// with entries repeats the one that was sent before, and a commit notice is kept for later, which returns `None`.
    pub fn pass(&mut self, mut request: Request, now: Instant) -> Option<Request> {
        let last = request.entries.last().map(|entry| entry.log_id);
        if let Some(last) = last {
            let newest = self.pacer.note_sent(last.index, now);
            self.caught_up_at = (last.index == newest).then_some(now);
            let own = request.entries.iter().filter(|entry| proposer(entry) == Some(self.to));
            self.proposals.extend(own.map(|entry| entry.log_id.index));
        }
        // This request supersedes an earlier notice.
        self.held_notice = None;
        let sent = match self.sent_commit {
            Some(sent) if self.holds_back_commit(&request, now) => sent.entry,
            _ => {
                self.record_sent_commit(&request, now);
                return Some(request);
            }
        };
        if last.is_none() {
            self.held_notice = Some(request);
            return None;
        }
        // The entries go at once with the old commit index, and the new one follows in a notice.
        let leader_commit = request.leader_commit.replace(sent);
        if leader_commit != Some(sent) {
            let vote = request.vote;
            let entries = Vec::new();
            self.held_notice = Some(Request { vote, prev_log_id: last, entries, leader_commit });
        }
        Some(request)
    }

    /// When the commit notice that is held back must be sent, or `None` if there is none.
    pub fn commit_notice_deadline(&self, now: Instant) -> Option<Instant> {
        let notice = self.held_notice.as_ref()?;
        let sent = self.sent_commit?;
        Some(if self.holds_back_commit(notice, now) { sent.at + BATCH_INTERVAL } else { now })
    }

    /// Returns the commit notice that is held back, if it is due. The caller has to send it.
    pub fn take_commit_notice(&mut self, now: Instant) -> Option<Request> {
        if self.commit_notice_deadline(now)? > now {
            return None;
        }
        let notice = self.held_notice.take()?;
        self.record_sent_commit(&notice, now);
        Some(notice)
    }

    /// Whether the commit index of this request has to wait: it covers no proposal of the follower, the last one was sent
    /// less than an interval ago, and the pacer batches for this follower.
    fn holds_back_commit(&self, request: &Request, now: Instant) -> bool {
        let is_awaited = self.proposals.front().is_some_and(|first| *first <= committed(request));
        !is_awaited
            && self.sent_commit.is_some_and(|sent| now < sent.at + BATCH_INTERVAL)
            && self.pacer.delivery_mode(self.to, now) != DeliveryMode::Immediate
    }

    /// Records that the request is sent with its commit index, and forgets the follower's proposals that this covers.
    fn record_sent_commit(&mut self, request: &Request, now: Instant) {
        if let Some(entry) = request.leader_commit
            && self.sent_commit.is_none_or(|sent| entry > sent.entry)
        {
            self.sent_commit = Some(SentCommit { entry, at: now });
        }
        let committed = committed(request);
        while self.proposals.pop_front_if(|first| *first <= committed).is_some() {}
    }
}

impl Drop for FollowerPace {
    fn drop(&mut self) {
        self.pacer.close(self.to, &self.wake);
    }
}

/// The commit index in a request.
fn committed(request: &Request) -> u64 {
    request.leader_commit.as_ref().map_or(0, |id| id.index)
}

/// The node on which the entry's transaction was made, if it has one.
fn proposer(entry: &Entry) -> Option<u64> {
    match &entry.payload {
        Payload::Normal(Proposal::Command(command)) => Some(command.id().node.0),
        Payload::Normal(Proposal::Change(_)) | Payload::Blank | Payload::Membership(_) => None,
    }
}

#[cfg(test)]
mod tests;
