//! Holds the leader's restore points back until the backup *target* (a bucket or a directory) has the data that they
//! refer to, and then writes them.
//!
//! A restore point is called a *moment*, and lists the positions of all databases at one entry of the Raft log:
//!
//! 1. In each *round*, about every second, the leader *takes* a moment, which [`PendingMoments::add`] queues, and starts
//!    the uploads.
//! 2. [`PendingMoments::note_stored`] learns where each upload has ended. The moment is *complete* if every database
//!    arrives at exactly the moment's position. Otherwise it is *partial*, and lists the databases that are missing.
//! 3. [`PendingMoments::write`] *writes* the moment to the target. If an upload is slow, the moment is written twice:
//!    as a partial one after two seconds, and again when the upload has ended.
//!
//! The cluster may keep one state for many rounds, which add no moment. So each moment also says until when the state
//! before it lasted, and a restore can tell a time without changes from an outage of the backup:
//!
//! ```text
//! 12:00:00  moment A is taken
//! 12:00:07  the last round that still finds the state of A; it counts as lasting until the next round is due
//! 12:05:00  after an outage, moment B is taken, with previous_until_ms = 12:00:08
//! ```
//!
//! For the newest moment, a separate object says the same: the *head* ([`PendingMoments::write_head`]).

use std::collections::{BTreeSet, VecDeque};

use super::written_moments::WrittenMoments;
use crate::error::BackupError;
use crate::layout::{Head, Moment};
use crate::storage::Target;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::cluster::BackupClaim;

/// A moment that has waited for this long is written as a partial one, for restores that do not need the slow databases.
const PARTIAL_AFTER_MS: i64 = 2000;

/// At most this many moments wait.
const WAITING_MAX: usize = 16;

/// A moment whose uploads have not all ended.
struct Waiting {
    /// Its `missing` has the databases that are known not to arrive at their position, for example because they had
    /// changed again before the upload read them.
    moment: Moment,
    /// The databases whose upload has not ended.
    uploads: BTreeSet<DatabaseName>,
    /// Whether the target has it already, normally as a partial moment.
    is_in_target: bool,
}

/// The moments of one leader.
#[derive(Default)]
pub struct PendingMoments {
    /// The oldest comes first.
    waiting: VecDeque<Waiting>,
    /// The time of the last moment that was taken. That moment may still be waiting.
    last_taken_ms: i64,
    /// The last moment that was taken, for as long as nothing shows that it is partial, or damaged in the target.
    last_if_complete_so_far: Option<Moment>,
    /// When a round last looked at the cluster.
    last_seen_ms: Option<i64>,
    /// Writes the moments and the head, and knows which of them the target has.
    written: WrittenMoments,
}

impl PendingMoments {
    /// Continues after the moments of the last leader.
    pub fn new(target: &Target) -> Result<Self, BackupError> {
        let written = WrittenMoments::new(target)?;
        let head = match Head::read(target) {
            Err(error) if error.is_damage() => None,
            head => head?,
        };
        // The last leader saw the cluster at the time of its newest moment, or later if the head says so.
        let last_seen_ms = written.newest_ms().max(head.map(|head| head.unchanged_until_ms));
        Ok(Self { last_seen_ms, written, ..Self::default() })
    }

    /// Step 1: queues a moment, unless nothing has changed. `uploads` are the databases whose position the target may
    /// lack, and `interval_ms` is the time between two rounds (`backup.interval`).
    pub fn add(&mut self, mut moment: Moment, uploads: BTreeSet<DatabaseName>, interval_ms: i64) {
        let previous_seen_ms = self.last_seen_ms.replace(moment.time_ms);
        moment.previous_until_ms = previous_seen_ms.map(|ms| ms.saturating_add(interval_ms));
        let may_be_complete = moment.missing.is_empty();
        let last = self.last_if_complete_so_far.as_ref();
        if may_be_complete && last.is_some_and(|last| last.positions == moment.positions) {
            return;
        }
        // Times identify moments, so they have to rise strictly.
        moment.time_ms = moment.time_ms.max(self.last_taken_ms + 1);
        self.last_if_complete_so_far = may_be_complete.then(|| moment.clone());
        self.last_taken_ms = moment.time_ms;
        if self.waiting.len() >= WAITING_MAX {
            self.drop_second_oldest();
        }
        self.waiting.push_back(Waiting { moment, uploads, is_in_target: false });
    }

    /// Makes room in the queue. The oldest moment stays, because the slowest upload is still going to complete it.
    fn drop_second_oldest(&mut self) {
        let Some(dropped) = self.waiting.remove(1) else { return };
        // If the target never gets the dropped moment, the next one has to say when the oldest moment's state ended.
        if !dropped.is_in_target
            && let Some(successor) = self.waiting.get_mut(1)
        {
            successor.moment.previous_until_ms = dropped.moment.previous_until_ms;
        }
    }

    /// Step 2: records that an upload has left a database at the position `stored`, or for `None` that none is coming.
    pub fn note_stored(&mut self, name: &DatabaseName, stored: Option<Position>) {
        for Waiting { moment, uploads, .. } in &mut self.waiting {
            let wanted = moment.positions.get(name).copied();
            if let (Some(stored), Some(wanted)) = (stored, wanted)
                && stored.txid < wanted.txid
            {
                // A later upload may still bring this moment's position.
                continue;
            }
            let was_waiting = uploads.remove(name);
            if was_waiting && stored != wanted {
                // The target will never have this position, so the moment is partial.
                moment.missing.insert(name.clone());
                self.last_if_complete_so_far.take_if(|last| last.time_ms == moment.time_ms);
            }
        }
    }

    /// Stops waiting for the databases that have no upload pending. The moments that waited for them become partial.
    pub fn give_up_on_ended_uploads(&mut self, is_pending: impl Fn(&DatabaseName) -> bool) {
        let uploads = self.waiting.iter().flat_map(|waiting| &waiting.uploads);
        let ended: BTreeSet<_> = uploads.filter(|name| !is_pending(name)).cloned().collect();
        for name in &ended {
            self.note_stored(name, None);
        }
    }

    /// Step 3: writes the moments whose uploads have ended, or that have waited for long enough, and returns whether
    /// there were any. The backup's index, the catalog, has to list their data already.
    pub fn write(&mut self, target: &Target, now_ms: i64) -> Result<bool, BackupError> {
        let mut has_written_any = false;
        for Waiting { moment, uploads, is_in_target } in &mut self.waiting {
            let is_late = !*is_in_target && now_ms - moment.time_ms >= PARTIAL_AFTER_MS;
            if uploads.is_empty() || is_late {
                self.written.write_moment(target, moment, uploads)?;
                *is_in_target = true;
                has_written_any = true;
            }
        }
        self.waiting.retain(|waiting| !waiting.uploads.is_empty());
        Ok(has_written_any)
    }

    /// Records that the cluster still has the state of the last moment.
    pub fn note_unchanged(&mut self, now_ms: i64) {
        self.last_seen_ms = Some(now_ms);
    }

    /// Until when the cluster had the state of the newest moment in the target. It is `None` until this leader has
    /// written a moment.
    pub fn unchanged_until_ms(&self) -> Option<i64> {
        if !self.written.has_own_moment() {
            return None;
        }
        let last_seen_ms = self.last_seen_ms?;
        match self.waiting.iter().find(|waiting| !waiting.is_in_target) {
            // The cluster has moved on, and the first unwritten moment records when. That time is when the next round
            // was due. If that round came early, the time can lie in the future, so it is limited to `last_seen_ms`.
            Some(next) => Some(next.moment.previous_until_ms?.min(last_seen_ms)),
            None => Some(last_seen_ms),
        }
    }

    /// Writes the head, unless this leader has written no moment yet. `claim` is the token that identifies this leader.
    pub fn write_head(&mut self, target: &Target, claim: BackupClaim) -> Result<(), BackupError> {
        match self.unchanged_until_ms() {
            Some(unchanged_until_ms) => self.written.write_head(target, claim, unchanged_until_ms),
            None => Ok(()),
        }
    }

    /// After damage in the target: makes the next round write a moment and the head, even if nothing has changed.
    pub fn rewrite_in_next_round(&mut self) {
        self.last_if_complete_so_far = None;
        self.written.distrust_target();
    }

    /// The last moment that was taken, if the target has it, and it is complete.
    pub fn last_if_restorable(&self) -> Option<&Moment> {
        let is_waiting =
            |last: &Moment| self.waiting.iter().any(|one| one.moment.time_ms == last.time_ms);
        self.last_if_complete_so_far.as_ref().filter(|last| !is_waiting(last))
    }

    /// Whether no moment waits, and the newest one is complete.
    pub fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.last_if_complete_so_far.is_some()
    }

    pub fn last_taken_ms(&self) -> i64 {
        self.last_taken_ms
    }

    /// What the target has so far.
    pub fn written(&self) -> &WrittenMoments {
        &self.written
    }
}
