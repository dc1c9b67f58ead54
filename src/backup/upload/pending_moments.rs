//! Holds the leader's *moments* back until the backup *target* has the data that they refer to, and then writes them.
//!
//! A moment is a restore point: the positions of all databases at one entry of the Raft log. The leader takes one in
//! each *round* of uploads. It is *complete* if each database arrives at exactly that position, and *partial*
//! otherwise.
//!
//! Each moment names the one before it, and says until when the cluster had that state. The *head*, a separate object,
//! says so for the newest. A restore can thus tell a time without changes from an outage of the backup.

use std::collections::{BTreeSet, VecDeque};

use crate::error::BackupError;
use crate::layout::{HEAD_PERIOD_MS, Head, Moment, MomentWriter, newest_moment, time_of};
use crate::storage::Target;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::cluster::BackupClaim;

/// A moment that has waited for this long is written as a partial one, for restores that do not need the slow databases.
const PARTIAL_AFTER_MS: i64 = 2000;

/// At most this many moments wait. The oldest one always stays, because the longest upload has its state.
const WAITING_MAX: usize = 16;

/// A moment whose uploads have not all ended.
struct Waiting {
    /// Its `missing` has the databases that were already past its position when they were read. It also has the tree,
    /// the database of ordinary files, if that lacked changes from the log.
    moment: Moment,
    /// The databases whose upload has not ended.
    uploads: BTreeSet<DatabaseName>,
    /// Whether it has been written, so far only as a partial moment.
    is_written: bool,
}

/// The moments of one leader.
#[derive(Default)]
pub struct PendingMoments {
    /// The oldest comes first.
    waiting: VecDeque<Waiting>,
    /// The last moment that was taken, unless it is known to be partial.
    last: Option<Moment>,
    /// The time of the last moment that was taken.
    last_ms: i64,
    writer: MomentWriter,
    /// When the cluster was last seen in the state of the last moment.
    seen_ms: Option<i64>,
    /// The path of the newest moment in the target.
    newest: Option<String>,
    /// What this leader has last written as the head.
    head: Option<Head>,
    /// Whether this leader has written a moment.
    has_written: bool,
}

impl PendingMoments {
    /// Continues after the moments of the last leader.
    pub fn new(target: &Target) -> Result<Self, BackupError> {
        let newest = newest_moment(target)?;
        let head = match Head::read(target) {
            Err(error) if error.is_damage() => None,
            head => head?,
        };
        let seen_ms = newest.as_deref().and_then(time_of).max(head.map(|head| head.time_ms));
        Ok(Self { seen_ms, newest, ..Self::default() })
    }

    pub fn has_written(&self) -> bool {
        self.has_written
    }

    /// The last moment that was taken, if the target has it, and it is complete.
    pub fn current(&self) -> Option<&Moment> {
        let is_waiting =
            |last: &Moment| self.waiting.iter().any(|one| one.moment.time_ms == last.time_ms);
        self.last.as_ref().filter(|last| !is_waiting(last))
    }

    /// Records that the cluster still has the state of the last moment.
    pub fn note_unchanged(&mut self, now_ms: i64) {
        self.seen_ms = Some(now_ms);
    }

    /// Makes the next round write a moment that builds on no earlier object, and the head, because those may be damaged.
    pub fn renew(&mut self) {
        (self.last, self.head, self.writer) = (None, None, MomentWriter::default());
    }

    /// Whether the head does not name the newest moment.
    pub fn is_head_behind(&self) -> bool {
        self.has_written && self.head.as_ref().map(|head| &head.moment) != self.newest.as_ref()
    }

    /// Whether the head is due for its periodic update.
    pub fn is_head_old(&self, now_ms: i64) -> bool {
        self.has_written
            && self.head.as_ref().is_none_or(|head| now_ms - head.time_ms >= HEAD_PERIOD_MS)
    }

    /// Until when the cluster had the state of the newest moment that this leader has written.
    pub fn unchanged_until_ms(&self) -> Option<i64> {
        if !self.has_written {
            return None;
        }
        let unwritten = self.waiting.iter().find(|waiting| !waiting.is_written);
        unwritten.map_or(self.seen_ms, |waiting| waiting.moment.previous_until_ms.min(self.seen_ms))
    }

    pub fn write_head(&mut self, target: &Target, claim: BackupClaim) -> Result<(), BackupError> {
        if let Some((moment, time_ms)) = self.newest.clone().zip(self.unchanged_until_ms()) {
            let head = Head { claim, moment, time_ms };
            head.put(target)?;
            self.head = Some(head);
        }
        Ok(())
    }

    /// Whether nothing is left to write, and the newest moment is complete.
    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty() && self.last.is_some()
    }

    /// The time of the last moment that was taken.
    pub fn last_ms(&self) -> i64 {
        self.last_ms
    }

    /// Queues a moment, unless it is complete and has the same positions as the last. `uploads` are the databases whose
    /// position the target may lack, and `interval_ms` is the time between two rounds.
    pub fn add(&mut self, mut moment: Moment, uploads: BTreeSet<DatabaseName>, interval_ms: i64) {
        let seen_ms = self.seen_ms.replace(moment.time_ms);
        moment.previous_until_ms = seen_ms.map(|ms| ms.saturating_add(interval_ms));
        let is_whole = moment.missing.is_empty();
        if is_whole && self.last.as_ref().is_some_and(|last| last.positions == moment.positions) {
            return;
        }
        moment.time_ms = moment.time_ms.max(self.last_ms + 1);
        self.last = is_whole.then(|| moment.clone());
        self.last_ms = moment.time_ms;
        // A full queue loses its second moment. The next one then links to the same predecessor as that did.
        if self.waiting.len() >= WAITING_MAX
            && let Some(dropped) = self.waiting.remove(1).filter(|dropped| !dropped.is_written)
            && let Some(next) = self.waiting.get_mut(1)
        {
            next.moment.previous_until_ms = dropped.moment.previous_until_ms;
        }
        self.waiting.push_back(Waiting { moment, uploads, is_written: false });
    }

    /// Records that the target has a database at this position, or for `None` that it will not be sent. Moments with an
    /// earlier position become partial, and those with a later one keep waiting.
    pub fn note_stored(&mut self, name: &DatabaseName, stored: Option<Position>) {
        for Waiting { moment, uploads, .. } in &mut self.waiting {
            let wanted = moment.positions.get(name).copied();
            let is_earlier =
                matches!((stored, wanted), (Some(has), Some(needs)) if has.txid < needs.txid);
            if !is_earlier && uploads.remove(name) && stored != wanted {
                moment.missing.insert(name.clone());
                self.last.take_if(|last| last.time_ms == moment.time_ms);
            }
        }
    }

    /// Stops waiting for the databases that have no upload pending.
    pub fn keep_uploads(&mut self, is_pending: impl Fn(&DatabaseName) -> bool) {
        let uploads = self.waiting.iter().flat_map(|waiting| &waiting.uploads);
        let ended: BTreeSet<_> = uploads.filter(|name| !is_pending(name)).cloned().collect();
        for name in &ended {
            self.note_stored(name, None);
        }
    }

    /// Writes the moments whose uploads have ended, or that have waited for long enough, and returns whether there were
    /// any. The backup's catalog has to list their data already.
    pub fn write(&mut self, target: &Target, now_ms: i64) -> Result<bool, BackupError> {
        let mut has_any = false;
        for Waiting { moment, uploads, is_written } in &mut self.waiting {
            let is_late = !*is_written && now_ms - moment.time_ms >= PARTIAL_AFTER_MS;
            if uploads.is_empty() || is_late {
                let missing = moment.missing.union(uploads).cloned().collect();
                let newest_ms = self.newest.as_deref().and_then(time_of);
                // A moment that is written again, after later ones, keeps its link, and does not become the newest.
                if newest_ms.is_none_or(|ms| ms < moment.time_ms) {
                    moment.previous.clone_from(&self.newest);
                }
                let path = self.writer.write(target, Moment { missing, ..moment.clone() })?;
                if newest_ms.is_none_or(|ms| ms <= moment.time_ms) {
                    self.newest = Some(path);
                }
                (*is_written, self.has_written, has_any) = (true, true, true);
            }
        }
        self.waiting.retain(|waiting| !waiting.uploads.is_empty());
        Ok(has_any)
    }
}
