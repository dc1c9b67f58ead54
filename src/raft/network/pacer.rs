//! Tracks, on the leader, which followers a commit does not have to wait for.
//!
//! A follower spends most of its time on the message, the sync and the wake-ups of a request, however many entries the
//! request has. So during a *burst* of entries, a follower that the quorum does not need is a *spare*, and gets its entries
//! in batches ([`super::pace`]).
//!
//! This only delays messages, which a network may do too, so no promise depends on it. A follower becomes a spare when
//! enough others have acknowledged an entry before it. Those others must not be spares themselves, so a quorum always gets
//! each entry at once. If one of them fails or slows down, the spare's next batch is acknowledged first, and it is no
//! longer a spare.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::membership::Membership;
use litefs_py_base::{NodeId, QuorumSet};

/// During a burst, entries and the commit index are held back for at most this long. A longer gap between two entries ends
/// the burst.
pub const BATCH_INTERVAL: Duration = Duration::from_millis(4);

/// A burst begins after this many requests with new entries, so the few transactions of one web request are not delayed.
const BURST_REQUESTS_MIN: u32 = 8;

/// How promptly a follower gets entries and the commit index at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DeliveryMode {
    /// The follower gets everything at once.
    Immediate,
    /// The follower gets each entry at once, and the commit index once in each interval. So it applies entries in batches.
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
    newest: u64,
    newest_at: Option<Instant>,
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
    /// When a program on that node last began to wait for the log.
    waiting_since: Option<Instant>,
    /// Wakes the follower's stream when it must stop holding anything back.
    wake: Arc<Notify>,
}

impl Pacer {
    /// Gives the pacer the voters, from which it computes the quorum. No follower becomes a spare before this is called.
    pub fn follow(&self, membership: watch::Receiver<Membership>) {
        let _already_set = self.membership.set(membership);
    }

    /// Registers a new stream to a follower. The result is notified when the follower must be served at once.
    pub fn open(&self, node: u64) -> Arc<Notify> {
        let mut state = self.state.lock();
        // This may be a new term, in which the log is shorter.
        let acknowledged = state.followers.values().filter_map(|other| other.acknowledged).max();
        state.newest = acknowledged.unwrap_or(0);
        state.burst_requests = 0;
        let wake = Arc::new(Notify::new());
        state.followers.insert(node, Follower { wake: Arc::clone(&wake), ..Follower::default() });
        wake
    }

    /// Unregisters the stream that got `wake`. The follower may have died, so all spares take its place at once.
    pub fn close(&self, node: u64, wake: &Arc<Notify>) {
        let mut state = self.state.lock();
        state.followers.retain(|id, follower| *id != node || !Arc::ptr_eq(&follower.wake, wake));
        for follower in state.followers.values_mut() {
            follower.is_spare = false;
            follower.wake.notify_one();
        }
    }

    /// Serves a follower without delay for the next interval, because a program there waits for the log: for a fresh read, a
    /// write lock or a COMMIT.
    pub fn expedite(&self, node: u64, now: Instant) {
        if let Some(follower) = self.state.lock().followers.get_mut(&node) {
            follower.waiting_since = Some(now);
            follower.wake.notify_one();
        }
    }

    /// Notes that the entries up to `index` are being sent to a follower. Returns the highest index that any follower was sent.
    pub fn note_sent(&self, index: u64, now: Instant) -> u64 {
        let mut state = self.state.lock();
        if index > state.newest {
            let before = if is_recent(state.newest_at, now) { state.burst_requests } else { 0 };
            state.burst_requests = before.saturating_add(1);
            state.newest = index;
            state.newest_at = Some(now);
        }
        state.newest
    }

    /// Notes that a follower has synced the entries up to `index`. It becomes a spare if a quorum was there before it.
    pub fn note_acknowledged(&self, node: u64, index: u64) {
        let mut state = self.state.lock();
        let is_spare = self.membership.get().is_some_and(|membership| {
            let Membership { voters, joint, .. } = &*membership.borrow();
            let ahead = state.followers.iter().filter(|(id, other)| {
                let counts = **id != node && !other.is_spare && voters.contains(&NodeId(**id));
                counts && other.acknowledged.is_some_and(|theirs| theirs >= index)
            });
            // The leader is the remaining member of the quorum.
            !joint && ahead.count() + 1 >= QuorumSet::size(voters.len())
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
            state.burst_requests >= BURST_REQUESTS_MIN && is_recent(state.newest_at, now);
        if !is_burst || follower.acknowledged.is_none() || is_recent(follower.waiting_since, now) {
            DeliveryMode::Immediate
        } else if follower.is_spare {
            DeliveryMode::Spare
        } else {
            DeliveryMode::BatchedCommits
        }
    }
}

fn is_recent(at: Option<Instant>, now: Instant) -> bool {
    at.is_some_and(|at| now < at + BATCH_INTERVAL)
}
