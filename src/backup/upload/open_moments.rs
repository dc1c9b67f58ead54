//! The moments that a leader has taken, until the target has the states of their databases.

use std::collections::{BTreeSet, VecDeque};

use crate::error::BackupError;
use crate::layout::{Moment, MomentWriter};
use crate::storage::Target;
use litefs_py_base::{DatabaseName, Position};

/// A moment that waits for this long is written without the slow databases, for restores that need only the others.
const PARTIAL_AFTER_MS: i64 = 2000;

/// At most this many moments wait. The oldest one always stays, because the longest upload has its state.
const WAITING_MAX: usize = 16;

struct Waiting {
    /// Its `missing` has the databases that had moved on when they were read, and the tree if it lacked records.
    moment: Moment,
    /// The databases whose upload has not ended.
    uploads: BTreeSet<DatabaseName>,
    is_written: bool,
}

#[derive(Default)]
pub struct OpenMoments {
    waiting: VecDeque<Waiting>,
    /// The last one that was taken, unless it is known to be partial.
    last: Option<Moment>,
    last_ms: i64,
    writer: MomentWriter,
}

impl OpenMoments {
    /// Whether nothing is left to write, and the newest moment is complete.
    pub fn is_settled(&self) -> bool {
        self.waiting.is_empty() && self.last.is_some()
    }

    /// The time of the last one that was taken.
    pub fn last_ms(&self) -> i64 {
        self.last_ms
    }

    /// `uploads`: the databases whose position the target may lack.
    pub fn add(&mut self, mut moment: Moment, uploads: BTreeSet<DatabaseName>) {
        let is_whole = moment.missing.is_empty();
        if is_whole && self.last.as_ref().is_some_and(|last| last.positions == moment.positions) {
            return;
        }
        moment.time_ms = moment.time_ms.max(self.last_ms + 1);
        self.last = is_whole.then(|| moment.clone());
        self.last_ms = moment.time_ms;
        if self.waiting.len() >= WAITING_MAX {
            self.waiting.remove(1);
        }
        self.waiting.push_back(Waiting { moment, uploads, is_written: false });
    }

    /// The target has a database at this position now. `None`: the database is gone, and will not be sent.
    pub fn note_stored(&mut self, name: &DatabaseName, stored: Option<Position>) {
        for Waiting { moment, uploads, .. } in &mut self.waiting {
            let wanted = moment.positions.get(name).copied();
            let is_earlier = stored.zip(wanted).is_some_and(|(a, b)| a.txid < b.txid);
            if !is_earlier && uploads.remove(name) && stored != wanted {
                moment.missing.insert(name.clone());
                self.last.take_if(|last| last.time_ms == moment.time_ms);
            }
        }
    }

    /// Gives up waiting for the databases that no upload will bring.
    pub fn keep_uploads(&mut self, is_pending: impl Fn(&DatabaseName) -> bool) {
        let uploads = self.waiting.iter().flat_map(|waiting| &waiting.uploads);
        let ended: BTreeSet<_> = uploads.filter(|name| !is_pending(name)).cloned().collect();
        for name in &ended {
            self.note_stored(name, None);
        }
    }

    /// Writes those that are complete, or have waited for long enough. The catalog must have their lines.
    pub fn write(&mut self, target: &Target, now_ms: i64) -> Result<(), BackupError> {
        for Waiting { moment, uploads, is_written } in &mut self.waiting {
            let is_late = !*is_written && now_ms - moment.time_ms >= PARTIAL_AFTER_MS;
            if uploads.is_empty() || is_late {
                let missing = moment.missing.union(uploads).cloned().collect();
                self.writer.write(target, &Moment { missing, ..moment.clone() })?;
                *is_written = true;
            }
        }
        self.waiting.retain(|waiting| !waiting.uploads.is_empty());
        Ok(())
    }
}
