//! Reduces "database is locked" errors of `BEGIN DEFERRED` transactions, by delaying their start while another writer
//! commits.
//!
//! A deferred transaction reads first. If another one holds the write lock or commits after that, its first write fails
//! with "database is locked", whatever its busy timeout is (`btreeBeginTrans`, btree.c). A replicated commit holds the
//! lock longer than one on a local disk, so that would happen more often.
//!
//! The [`Gate`] is the state machine that answers the lock requests for one database. It does no I/O, and pushes answers
//! and timers onto a [`Step`]. It cannot tell which reader is going to write, so it first finds out whether the
//! database has such transactions at all:
//!
//! 1. A program is refused the write lock (`note_refusal`).
//! 2. If it asks again soon, SQLite's busy handler is at work, and all is well. If it falls silent or closes the
//!    database instead, its transaction has failed (`note_failure`).
//! 3. After two failures in 20 minutes, readers are delayed for the next [`DELAY_MODE_DURATION`]: a request for a read
//!    lock waits until the present writer (the gate's `hold`) has finished (`handle_read_request`). SQLite then finds that the
//!    wal-index has changed, and takes a new snapshot (`walTryBeginRead`, wal.c), on which its write can succeed.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::effect::Effect;
use super::event::Event;
use super::fairness::GIVEN_UP_AFTER;
use super::request::{LockRequest, Owner, RequestId};
use super::state::{Gate, WaitingRequest};
use super::step::{Mode, Step};

/// How long the delaying of readers stays switched on after a failure, provided
/// that the previous failure was less than twice as long ago.
const DELAY_MODE_DURATION: Duration = Duration::from_mins(10);

/// No reader waits for a writer that has had the lock for this long, so reads go on beside long transactions and
/// without a quorum.
const HOLD_TIME_MAX: Duration = Duration::from_millis(100);

/// How often a program may be delayed within [`HOLD_TIME_MAX`]. Each delay costs SQLite one of its 100 attempts to
/// begin a read.
const WAITS_MAX: u8 = 3;

/// How often one program has been delayed since the time `since`, which is less than [`HOLD_TIME_MAX`] ago.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct RecentWaits {
    since: Duration,
    count: u8,
}

/// The failures of deferred transactions in one database, and the readers that wait because of them. Times are since
/// the node's start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct DeferredTransactions {
    /// The program that was refused the write lock, and when. It is watched until it asks again or gives up.
    refused: Option<(Owner, Duration)>,
    /// When a program last gave up after a refusal.
    last_failure: Option<Duration>,
    /// Until this time, requests for a read lock wait for the present writer.
    #[serde(rename = "readers_wait_until")]
    delay_mode_until: Duration,
    recent_waits: BTreeMap<Owner, RecentWaits>,
    /// The requests for a read lock that are being delayed.
    readers: Vec<WaitingRequest>,
}

impl DeferredTransactions {
    /// Records that a program was refused the write lock, because another one has it. Only one program is watched at a
    /// time.
    pub fn note_refusal(&mut self, owner: Owner, now: Duration) {
        self.refused.get_or_insert((owner, now));
    }

    /// Records a request for the write lock. If the refused program asks again in time, it has a busy handler.
    pub fn note_write_request(&mut self, owner: Owner, now: Duration) {
        self.note_failure_if_silent(now);
        self.refused.take_if(|(refused, _)| *refused == owner);
    }

    /// Records that a program has closed the database. If it is the refused one, its transaction has failed.
    pub fn note_close(&mut self, owner: Owner, now: Duration) {
        if self.refused.take_if(|(refused, _)| *refused == owner).is_some() {
            self.note_failure(now);
        }
    }

    /// Counts a failure if the refused program has not asked again in the time that a busy handler would take.
    fn note_failure_if_silent(&mut self, now: Duration) {
        if let Some((_, refused_at)) = self.refused
            && refused_at + GIVEN_UP_AFTER < now
        {
            self.refused = None;
            self.note_failure(refused_at);
        }
    }

    /// Records a failed transaction. If it is the second one in a short time, readers are delayed from now on.
    fn note_failure(&mut self, failed_at: Duration) {
        let previous_failure = self.last_failure.replace(failed_at);
        if previous_failure.is_some_and(|previous| failed_at < previous + 2 * DELAY_MODE_DURATION) {
            self.delay_mode_until = failed_at + DELAY_MODE_DURATION;
        }
    }

    /// Whether the delaying of readers is switched on.
    fn is_delaying(&self, now: Duration) -> bool {
        now < self.delay_mode_until
    }

    /// Counts one more delay of this program, and returns whether it is within [`WAITS_MAX`].
    fn try_count_wait(&mut self, owner: Owner, now: Duration) -> bool {
        self.recent_waits.retain(|_, waits| now < waits.since + HOLD_TIME_MAX);
        let waits = self.recent_waits.entry(owner).or_insert(RecentWaits { since: now, count: 0 });
        waits.count = waits.count.saturating_add(1);
        waits.count <= WAITS_MAX
    }
}

impl Gate {
    /// Handles a request for a read lock of the WAL, and delays it if another program's commit is likely to end soon.
    pub(super) fn handle_read_request(
        &mut self,
        id: RequestId,
        request: LockRequest,
        step: &mut Step<'_>,
    ) {
        let now = step.conditions.now;
        // A reader never waits for a writer in its own process. The threads of a process share one mutex for their
        // locks, so the writer could not unlock while the reader waits.
        if let Some(hold) = self.hold
            && step.conditions.mode == Mode::Wal
            && hold.application().is_some_and(|writer| writer != request.owner)
            && now < hold.since + HOLD_TIME_MAX
            && self.deferred_transactions.is_delaying(now)
            && self.deferred_transactions.try_count_wait(request.owner, now)
        {
            let deadline = hold.since + HOLD_TIME_MAX;
            self.deferred_transactions.readers.push(WaitingRequest { id, request, deadline });
            let time = deadline.saturating_sub(now);
            step.effects.push(Effect::After { time, event: Event::RequestTimerFired { id } });
        } else {
            // This is the ordinary path, which grants the lock unless another one conflicts with it.
            self.try_or_wait(id, request, step);
        }
    }

    /// Resumes the delayed requests if the writer has finished, or their time is up.
    pub(super) fn resume_delayed_readers(&mut self, step: &mut Step<'_>) {
        for reader in std::mem::take(&mut self.deferred_transactions.readers) {
            if self.hold.is_some() && step.conditions.now < reader.deadline {
                self.deferred_transactions.readers.push(reader);
            } else {
                self.try_or_wait(reader.id, reader.request, step);
            }
        }
    }
}
