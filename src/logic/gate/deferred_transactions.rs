//! Reduces "database is locked" errors of `BEGIN DEFERRED` transactions, by delaying their start while another writer
//! commits.
//!
//! A deferred transaction reads first. If another one holds the write lock or commits after that, its first write fails
//! with "database is locked", whatever its busy timeout is (`btreeBeginTrans`, btree.c). A replicated commit holds the
//! lock longer than one on a local disk, so that would happen more often.
//!
//! The [`Gate`], which answers the lock requests for one database, cannot tell which reader is going to write. So it
//! watches for programs that give up after a refusal of the write lock. In a database where that has happened
//! repeatedly, requests for a read lock wait for the present writer (the gate's *hold*). SQLite then finds that the
//! wal-index has changed, and takes a new snapshot (`walTryBeginRead`, wal.c).

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::event::{Effect, Event, Mode, Step};
use super::fairness::GIVEN_UP_AFTER;
use super::request::{LockRequest, Owner, RequestId};
use super::state::{Gate, WaitingRequest};

/// How long readers are delayed after a failure, provided that the previous failure was less than twice as long ago.
const WAITING_PERIOD: Duration = Duration::from_mins(10);

/// No reader waits for a writer that has had the lock for this long, so reads go on beside long transactions and
/// without a quorum.
const HOLD_TIME_MAX: Duration = Duration::from_millis(100);

/// How often a program may be delayed within [`HOLD_TIME_MAX`]. Each delay costs SQLite one of its 100 attempts to
/// begin a read.
const WAITS_MAX: u8 = 3;

/// The recent waits of one program.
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
    readers_wait_until: Duration,
    recent_waits: BTreeMap<Owner, RecentWaits>,
    /// The requests for a read lock that are being delayed.
    readers: Vec<WaitingRequest>,
}

impl DeferredTransactions {
    /// Records that a program was refused the write lock, because another one has it.
    pub fn note_refusal(&mut self, owner: Owner, now: Duration) {
        self.refused.get_or_insert((owner, now));
    }

    /// Records a request for the write lock. If the refused program asks again in time, it has a busy handler.
    pub fn note_write_request(&mut self, owner: Owner, now: Duration) {
        self.note_silence(now);
        self.refused.take_if(|(refused, _)| *refused == owner);
    }

    /// Records that a program has closed the database. If it is the refused one, its transaction has failed.
    pub fn note_close(&mut self, owner: Owner, now: Duration) {
        if self.refused.take_if(|(refused, _)| *refused == owner).is_some() {
            self.note_failure(now);
        }
    }

    /// Counts a failure if the refused program has not asked again in the time that a busy handler would take.
    fn note_silence(&mut self, now: Duration) {
        if let Some((_, at)) = self.refused.take_if(|(_, at)| *at + GIVEN_UP_AFTER < now) {
            self.note_failure(at);
        }
    }

    fn note_failure(&mut self, at: Duration) {
        if self.last_failure.replace(at).is_some_and(|before| at < before + 2 * WAITING_PERIOD) {
            self.readers_wait_until = at + WAITING_PERIOD;
        }
    }

    /// Returns whether this program has to wait now, and counts the wait.
    fn take_wait(&mut self, owner: Owner, now: Duration) -> bool {
        if now >= self.readers_wait_until {
            return false;
        }
        self.recent_waits.retain(|_, waits| now < waits.since + HOLD_TIME_MAX);
        let waits = self.recent_waits.entry(owner).or_insert(RecentWaits { since: now, count: 0 });
        waits.count = waits.count.saturating_add(1);
        waits.count <= WAITS_MAX
    }
}

impl Gate {
    /// Handles a request for a read lock of the WAL, and delays it if another program's commit is likely to end soon.
    pub(super) fn ask_to_read(&mut self, id: RequestId, request: LockRequest, step: &mut Step<'_>) {
        let now = step.conditions.now;
        // The threads of a process share one mutex for their locks, so a writer could not unlock while one of them
        // waits.
        if let Some(hold) = self.hold
            && step.conditions.mode == Mode::Wal
            && hold.application().is_some_and(|writer| writer != request.owner)
            && now < hold.since + HOLD_TIME_MAX
            && self.deferred_transactions.take_wait(request.owner, now)
        {
            let deadline = hold.since + HOLD_TIME_MAX;
            self.deferred_transactions.readers.push(WaitingRequest { id, request, deadline });
            let time = deadline.saturating_sub(now);
            step.effects.push(Effect::After { time, event: Event::TimeIsUp { id } });
        } else {
            self.try_or_wait(id, request, step);
        }
    }

    /// Resumes the delayed requests if the writer has finished, or their time is up.
    pub(super) fn admit_waiting_readers(&mut self, step: &mut Step<'_>) {
        for reader in std::mem::take(&mut self.deferred_transactions.readers) {
            if self.hold.is_some() && step.conditions.now < reader.deadline {
                self.deferred_transactions.readers.push(reader);
            } else {
                self.try_or_wait(reader.id, reader.request, step);
            }
        }
    }
}
