//! On the leader: batches the append requests to followers while entries come in quick succession, which is a *burst*.
//!
//! Each request costs a follower a message, a sync and some wake-ups, however few entries the request has. So during a
//! burst the leader holds back two things, each for at most [`BATCH_INTERVAL`]:
//! - The commit index, so that the follower applies many entries together. Every request carries it, and after a commit
//!   openraft also makes a request without entries, called a *commit notice* here. Sending a lower commit index is always
//!   safe, because a follower only ever raises its own (Raft paper, figure 2).
//! - The entries for a *spare*, which is a follower that the quorum does not need.
//!
//! For example, leader A has the followers B and C. B acknowledges an entry first, so A and B are a quorum, and C
//! becomes a spare. From then on, C gets one batch in each interval. If B fails or slows down, C acknowledges a batch
//! before B does, and stops being a spare. Only followers that are not spares count towards making another one a spare,
//! so a quorum always gets each entry at once.
//!
//! Nothing is held back that an application waits for. A follower at once gets the entries of transactions that were
//! made on its own machine, and the commit index that covers them, because a COMMIT there waits for both.
//!
//! The [`Pacer`] watches all followers. The stream to each one passes openraft's requests through its own
//! [`FollowerPace`]. This only delays messages, which a network may do too, so Raft's safety does not depend on it.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::membership::Membership;
use crate::types::{Entry, LogId, Payload, Proposal, Types};
use litefs_py_base::{NodeId, QuorumSet};

/// During a burst, entries and the commit index are held back for at most this long. A longer gap between two entries
/// ends the burst.
pub const BATCH_INTERVAL: Duration = Duration::from_millis(4);

/// A burst begins after this many requests with new entries, so the few transactions of one web request are not delayed.
const BURST_REQUESTS_MIN: u32 = 8;

/// How promptly a follower gets entries and the commit index at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryMode {
    /// The follower gets everything at once.
    Immediate,
    /// The follower gets each entry at once, and the commit index once in each interval. So it applies entries in
    /// batches.
    BatchedCommits,
    /// The quorum does not need the follower, which gets one request in each interval.
    Spare,
}

/// Detects bursts, and decides the [`DeliveryMode`] of each follower. All streams of a leader share it.
#[derive(Default)]
pub struct Pacer {
    state: Mutex<State>,
    membership: OnceLock<watch::Receiver<Membership>>,
}

#[derive(Default)]
struct State {
    /// The highest index that was sent to any follower, and when.
    newest_index: u64,
    newest_sent_at: Option<Instant>,
    /// The number of consecutive requests with new entries that were less than [`BATCH_INTERVAL`] apart.
    burst_requests: u32,
    /// The followers to which a stream is open.
    followers: BTreeMap<u64, Follower>,
}

/// What the [`Pacer`] knows of one follower.
#[derive(Default)]
struct Follower {
    /// The last index that the follower has synced, or `None` before its first answer on this stream.
    acknowledged: Option<u64>,
    is_spare: bool,
    /// When a program on that node last began to wait for the log ([`Pacer::expedite`]).
    waiting_since: Option<Instant>,
    /// Wakes the follower's stream when it must stop holding anything back.
    wake: Arc<Notify>,
}

impl Pacer {
    /// Gives the pacer the voters, from which it computes the quorum. No follower becomes a spare before this is called.
    pub fn set_membership(&self, membership: watch::Receiver<Membership>) {
        let _already_set = self.membership.set(membership);
    }

    /// Registers a new stream to a follower. The result is notified when the follower must be served at once.
    pub fn open(&self, node: u64) -> Arc<Notify> {
        let mut state = self.state.lock();
        // A new stream may belong to a new term, in which the log was truncated below `newest_index`. New entries would
        // then not count as new. So the index falls back to what a follower has acknowledged, and the burst ends.
        let acknowledged = state.followers.values().filter_map(|other| other.acknowledged).max();
        state.newest_index = acknowledged.unwrap_or(0);
        state.burst_requests = 0;
        let wake = Arc::new(Notify::new());
        state.followers.insert(node, Follower { wake: Arc::clone(&wake), ..Follower::default() });
        wake
    }

    /// Unregisters the stream that got `wake` from [`Self::open`]. Its follower may have died, so that the quorum needs
    /// the spares. They all stop being spares at once.
    pub fn close(&self, node: u64, wake: &Arc<Notify>) {
        let mut state = self.state.lock();
        // If a newer stream to the same node has registered meanwhile, it has another `wake`, and stays.
        state.followers.retain(|id, follower| *id != node || !Arc::ptr_eq(&follower.wake, wake));
        for follower in state.followers.values_mut() {
            follower.is_spare = false;
            follower.wake.notify_one();
        }
    }

    /// Serves a follower without delay for the next interval, because a program there waits for the log: for a fresh
    /// read, a write lock or a COMMIT.
    pub fn expedite(&self, node: u64, now: Instant) {
        if let Some(follower) = self.state.lock().followers.get_mut(&node) {
            follower.waiting_since = Some(now);
            follower.wake.notify_one();
        }
    }

    /// Notes that the entries up to `index` are being sent to a follower. Returns the highest index that any follower
    /// was sent.
    pub fn note_sent(&self, index: u64, now: Instant) -> u64 {
        let mut state = self.state.lock();
        if index > state.newest_index {
            let continues_burst = is_recent(state.newest_sent_at, now);
            let earlier_requests = if continues_burst { state.burst_requests } else { 0 };
            state.burst_requests = earlier_requests.saturating_add(1);
            state.newest_index = index;
            state.newest_sent_at = Some(now);
        }
        state.newest_index
    }

    /// Notes that a follower has synced the entries up to `index`. The follower is a spare from here on if a quorum had
    /// already acknowledged that index without it. Otherwise it is not a spare.
    pub fn note_acknowledged(&self, node: u64, index: u64) {
        let mut state = self.state.lock();
        let is_spare = self.membership.get().is_some_and(|membership| {
            let Membership { voters, joint, .. } = &*membership.borrow();
            let faster_followers = state.followers.iter().filter(|(id, other)| {
                let may_count = **id != node && !other.is_spare && voters.contains(&NodeId(**id));
                may_count && other.acknowledged.is_some_and(|other_index| other_index >= index)
            });
            // The 1 is the leader itself. While the voters change (joint consensus), no follower is a spare.
            !joint && faster_followers.count() + 1 >= QuorumSet::size(voters.len())
        });
        if let Some(follower) = state.followers.get_mut(&node) {
            follower.acknowledged = Some(index);
            follower.is_spare = is_spare;
        }
    }

    /// How this follower is to be served at the moment.
    pub fn delivery_mode(&self, node: u64, now: Instant) -> DeliveryMode {
        let state = self.state.lock();
        let Some(follower) = state.followers.get(&node) else { return DeliveryMode::Immediate };
        let is_burst =
            state.burst_requests >= BURST_REQUESTS_MIN && is_recent(state.newest_sent_at, now);
        let has_answered = follower.acknowledged.is_some();
        let is_expedited = is_recent(follower.waiting_since, now);
        if !is_burst || !has_answered || is_expedited {
            DeliveryMode::Immediate
        } else if follower.is_spare {
            DeliveryMode::Spare
        } else {
            DeliveryMode::BatchedCommits
        }
    }
}

/// Whether `at` is less than [`BATCH_INTERVAL`] ago.
fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + BATCH_INTERVAL)
}

type Request = AppendEntriesRequest<Types>;

/// Holds back the requests of one stream to one follower, as the [`Pacer`] decides.
pub struct FollowerPace {
    pacer: Arc<Pacer>,
    /// The follower's id.
    to: u64,
    wake: Arc<Notify>,
    /// When the last request with entries was sent, if it had the leader's newest entry. It is `None` for a follower
    /// that is behind, which gets its requests without a pause.
    caught_up_at: Option<Instant>,
    /// The highest commit index that the follower was sent.
    sent_commit: Option<SentCommit>,
    /// The indexes of the entries whose transactions were made on the follower's machine, in ascending order. Each stays
    /// here until the follower is sent a commit index that covers it.
    awaited_entries: VecDeque<u64>,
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
        let awaited_entries = VecDeque::new();
        Self {
            pacer,
            to,
            wake,
            caught_up_at: None,
            sent_commit: None,
            awaited_entries,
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

    /// The time until which the stream should take no further request from openraft, so that the entries accumulate
    /// into a batch. It is `None` unless the follower is a spare that is in such a pause.
    pub fn pause_ends(&self, now: Instant) -> Option<Instant> {
        let ends = self.caught_up_at? + BATCH_INTERVAL;
        let may_pause = now < ends && self.awaited_entries.is_empty();
        if may_pause && self.pacer.delivery_mode(self.to, now) == DeliveryMode::Spare {
            Some(ends)
        } else {
            None
        }
    }

    /// Takes the next request of openraft, and returns what to send at once. There are three cases:
    /// 1. The commit index is not held back. The request is returned unchanged.
    /// 2. It is held back, and the request is a commit notice. The notice is kept for [`Self::take_commit_notice`], and
    ///    the result is `None`.
    /// 3. It is held back, and the request has entries. The request is returned with the commit index that the follower
    ///    already knows, and a notice with the new one is kept.
    pub fn pace_request(&mut self, mut request: Request, now: Instant) -> Option<Request> {
        let last_entry = request.entries.last().map(|entry| entry.log_id);
        if let Some(last_entry) = last_entry {
            let newest_index = self.pacer.note_sent(last_entry.index, now);
            self.caught_up_at = (last_entry.index == newest_index).then_some(now);
            let awaited = request.entries.iter().filter(|entry| proposer(entry) == Some(self.to));
            self.awaited_entries.extend(awaited.map(|entry| entry.log_id.index));
        }
        // The commit index of this request supersedes that of an earlier notice.
        self.held_notice = None;

        let known_commit = match self.sent_commit {
            Some(sent) if self.holds_back_commit(&request, now) => sent.entry,
            // Case 1.
            _ => {
                self.record_sent_commit(&request, now);
                return Some(request);
            }
        };
        // Case 2.
        if last_entry.is_none() {
            self.held_notice = Some(request);
            return None;
        }
        // Case 3.
        let new_commit = request.leader_commit.replace(known_commit);
        if new_commit != Some(known_commit) {
            self.held_notice = Some(Request {
                vote: request.vote,
                prev_log_id: last_entry,
                entries: Vec::new(),
                leader_commit: new_commit,
            });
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

    /// Whether the commit index of this request is held back. That needs three things: no COMMIT on the follower waits
    /// for it, the previous commit index was sent less than an interval ago, and the pacer batches for this follower.
    fn holds_back_commit(&self, request: &Request, now: Instant) -> bool {
        let is_awaited =
            self.awaited_entries.front().is_some_and(|first| *first <= committed(request));
        !is_awaited
            && self.sent_commit.is_some_and(|sent| now < sent.at + BATCH_INTERVAL)
            && self.pacer.delivery_mode(self.to, now) != DeliveryMode::Immediate
    }

    /// Records that the request is sent with its commit index, and forgets the awaited entries that this index covers.
    fn record_sent_commit(&mut self, request: &Request, now: Instant) {
        if let Some(entry) = request.leader_commit
            && self.sent_commit.is_none_or(|sent| entry > sent.entry)
        {
            self.sent_commit = Some(SentCommit { entry, at: now });
        }
        let committed = committed(request);
        while self.awaited_entries.pop_front_if(|first| *first <= committed).is_some() {}
    }
}

impl Drop for FollowerPace {
    fn drop(&mut self) {
        self.pacer.close(self.to, &self.wake);
    }
}

/// The commit index in a request, or 0 if it has none.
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
