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
//! Each moment also names the one before it, and says until when the cluster had that earlier state. The *head*, a
//! separate object, says the same of the newest moment. A restore can thus tell a time without changes from an outage
//! of the backup. For example, with a round every second:
//!
//! ```text
//! 12:00:00  moment A is taken
//! 12:00:07  the last round that finds the state of A    seen_ms = 12:00:07
//! 12:05:00  after an outage, moment B is taken          B.previous = A, B.previous_until_ms = 12:00:08
//! ```

use std::collections::{BTreeSet, VecDeque};

use crate::error::BackupError;
use crate::layout::{HEAD_PERIOD_MS, Head, Moment, MomentWriter, newest_moment, time_of};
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
    /// Whether it has been written, so far only as a partial moment.
    is_written: bool,
}

/// The last moment that was taken. It may still be waiting.
#[derive(Default)]
struct LastTaken {
    time_ms: i64,
    /// When the cluster was last seen in its state.
    seen_ms: Option<i64>,
    /// The moment itself, as long as it can stand for later rounds with the same positions. A partial one cannot, and
    /// neither can one that may be damaged in the target.
    reusable: Option<Moment>,
}

/// What the target has.
#[derive(Default)]
struct Written {
    /// The path of the newest moment that was written, by this leader or an earlier one.
    newest_path: Option<String>,
    /// What this leader has last written as the head.
    head: Option<Head>,
    /// Whether this leader has written a moment.
    has_own_moment: bool,
}

/// The moments of one leader.
#[derive(Default)]
pub struct PendingMoments {
    /// The oldest comes first.
    waiting: VecDeque<Waiting>,
    last: LastTaken,
    written: Written,
    writer: MomentWriter,
}

impl PendingMoments {
    /// Continues after the moments of the last leader.
    pub fn new(target: &Target) -> Result<Self, BackupError> {
        let newest_path = newest_moment(target)?;
        let head = match Head::read(target) {
            Err(error) if error.is_damage() => None,
            head => head?,
        };
        // The last leader saw that state at the time of the moment itself, or later if the head says so.
        let seen_ms = newest_path.as_deref().and_then(time_of).max(head.map(|head| head.time_ms));
        Ok(Self {
            last: LastTaken { seen_ms, ..LastTaken::default() },
            written: Written { newest_path, ..Written::default() },
            ..Self::default()
        })
    }

    pub fn has_written(&self) -> bool {
        self.written.has_own_moment
    }

    /// The last moment that was taken, if the target has it, and it is complete.
    pub fn last_if_restorable(&self) -> Option<&Moment> {
        let is_waiting =
            |last: &Moment| self.waiting.iter().any(|one| one.moment.time_ms == last.time_ms);
        self.last.reusable.as_ref().filter(|last| !is_waiting(last))
    }

    /// Records that the cluster still has the state of the last moment.
    pub fn note_unchanged(&mut self, now_ms: i64) {
        self.last.seen_ms = Some(now_ms);
    }

    /// After damage in the target: makes the next round write a moment and the head, even if nothing has changed. That
    /// moment is not stored as a difference to any earlier object.
    pub fn rewrite_in_next_round(&mut self) {
        self.last.reusable = None;
        self.written.head = None;
        self.writer = MomentWriter::default();
    }

    /// Whether the head does not name the newest moment.
    pub fn is_head_behind(&self) -> bool {
        let Written { newest_path, head, has_own_moment } = &self.written;
        *has_own_moment && head.as_ref().map(|head| &head.moment) != newest_path.as_ref()
    }

    /// Whether the head is due for its periodic update.
    pub fn is_head_old(&self, now_ms: i64) -> bool {
        self.has_written()
            && self.written.head.as_ref().is_none_or(|head| now_ms - head.time_ms >= HEAD_PERIOD_MS)
    }

    /// Until when the cluster had the state of the newest moment that this leader has written.
    pub fn unchanged_until_ms(&self) -> Option<i64> {
        if !self.has_written() {
            return None;
        }
        let seen_ms = self.last.seen_ms?;
        match self.waiting.iter().find(|waiting| !waiting.is_written) {
            // The cluster has moved on, and the next moment records when.
            Some(next) => Some(next.moment.previous_until_ms?.min(seen_ms)),
            None => Some(seen_ms),
        }
    }

    /// Writes the head, unless this leader has written no moment yet. `claim` is the token that identifies this leader.
    pub fn write_head(&mut self, target: &Target, claim: BackupClaim) -> Result<(), BackupError> {
        if let (Some(moment), Some(time_ms)) =
            (self.written.newest_path.clone(), self.unchanged_until_ms())
        {
            let head = Head { claim, moment, time_ms };
            head.put(target)?;
            self.written.head = Some(head);
        }
        Ok(())
    }

    /// Whether nothing is left to write, and the newest moment is complete.
    pub fn is_all_written(&self) -> bool {
        self.waiting.is_empty() && self.last.reusable.is_some()
    }

    /// The time of the last moment that was taken.
    pub fn last_ms(&self) -> i64 {
        self.last.time_ms
    }

    /// Queues a moment, unless it is complete and has the same positions as the last. `uploads` are the databases whose
    /// position the target may lack, and `interval_ms` is the time between two moments (`backup.interval`).
    pub fn add(&mut self, mut moment: Moment, uploads: BTreeSet<DatabaseName>, interval_ms: i64) {
        // The leader looks only once in each interval, so the previous state counts as lasting for one interval after
        // it was last seen. Any gap from there to this moment is an outage of the backup.
        let previous_seen_ms = self.last.seen_ms.replace(moment.time_ms);
        moment.previous_until_ms = previous_seen_ms.map(|ms| ms.saturating_add(interval_ms));
        let may_be_complete = moment.missing.is_empty();
        let is_unchanged =
            self.last.reusable.as_ref().is_some_and(|last| last.positions == moment.positions);
        if may_be_complete && is_unchanged {
            return;
        }
        // Times identify moments, so they have to rise strictly.
        moment.time_ms = moment.time_ms.max(self.last.time_ms + 1);
        self.last.reusable = may_be_complete.then(|| moment.clone());
        self.last.time_ms = moment.time_ms;
        if self.waiting.len() >= WAITING_MAX {
            self.drop_second_oldest();
        }
        self.waiting.push_back(Waiting { moment, uploads, is_written: false });
    }

    /// Makes room in the queue. The oldest moment stays, because the slowest upload is still going to complete it.
    fn drop_second_oldest(&mut self) {
        let Some(dropped) = self.waiting.remove(1) else { return };
        // Its successor now has to say when the state of the oldest moment ended.
        if !dropped.is_written
            && let Some(successor) = self.waiting.get_mut(1)
        {
            successor.moment.previous_until_ms = dropped.moment.previous_until_ms;
        }
    }

    /// Records that an upload has left a database at the position `stored`, or for `None` that none is coming.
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
                self.last.reusable.take_if(|last| last.time_ms == moment.time_ms);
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

    /// Writes the moments whose uploads have ended, or that have waited for long enough, and returns whether there were
    /// any. The backup's index, the catalog, has to list their data already.
    pub fn write(&mut self, target: &Target, now_ms: i64) -> Result<bool, BackupError> {
        let mut has_written_any = false;
        for Waiting { moment, uploads, is_written } in &mut self.waiting {
            let is_late = !*is_written && now_ms - moment.time_ms >= PARTIAL_AFTER_MS;
            if uploads.is_empty() || is_late {
                let missing = moment.missing.union(uploads).cloned().collect();
                // A moment may be written after later ones, or for the second time.
                let newest_ms = self.written.newest_path.as_deref().and_then(time_of);
                let is_newer_than_all = newest_ms.is_none_or(|ms| ms < moment.time_ms);
                let is_rewrite_of_newest = newest_ms == Some(moment.time_ms);
                if is_newer_than_all {
                    moment.previous.clone_from(&self.written.newest_path);
                }
                let path = self.writer.write(target, Moment { missing, ..moment.clone() })?;
                if is_newer_than_all || is_rewrite_of_newest {
                    self.written.newest_path = Some(path);
                }
                *is_written = true;
                self.written.has_own_moment = true;
                has_written_any = true;
            }
        }
        self.waiting.retain(|waiting| !waiting.uploads.is_empty());
        Ok(has_written_any)
    }
}
