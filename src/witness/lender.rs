//! All decisions of the witness. It gets the time and its disk from the caller, so that tests run the same code.

use std::io;
use std::time::Duration;

use crate::callers::{Callers, receipt_at};
use crate::{Answer, Caller, Question, Recognition, Record};
use litefs_py_base::clock::signed_unix_ms;

/// While nodes ask, the record is written this often. That stores the floor, and tests the disk, so that a worn one is
/// noticed before a loan needs it (Rule 110).
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_secs(8);

pub struct Lender {
    /// Only its floor may be ahead of the disk.
    record: Record,
    callers: Callers,
    /// The witness had a vote when it started, so nodes may know more than it does.
    has_resumed: bool,
    /// The uptime at which the record is written next.
    write_due: Duration,
    /// Why the last write failed.
    fault: Option<String>,
}

impl Lender {
    /// `record` is what the disk has.
    pub fn new(record: Record) -> Self {
        Self {
            has_resumed: record.voter.is_some(),
            record,
            callers: Callers::default(),
            write_due: Duration::ZERO,
            fault: None,
        }
    }

    pub fn record(&self) -> &Record {
        &self.record
    }

    /// `uptime` is the time since [`Self::new`], and `write` stores a record durably.
    pub fn answer(
        &mut self,
        question: Question,
        uptime: Duration,
        write: impl FnOnce(&Record) -> io::Result<()>,
    ) -> Answer {
        let Question { swap, caller, must_write } = question;
        let recognition = caller.as_ref().map(|caller| self.listen_to(caller, uptime));
        let is_rightful = recognition.is_some_and(Recognition::is_rightful);
        let is_allowed = |next: &Record| {
            let last = caller.as_ref().and_then(|caller| caller.last);
            let is_behind = next.voter == self.record.voter && last < self.record.floor;
            next.holder.is_none() || (is_rightful && !is_behind)
        };
        let mut record = self.record.clone();
        let mut is_swapped = swap.filter(is_allowed).is_some_and(|next| record.swap(next));
        // After a failure, the file may have either record. Writing it again settles that, and shows when the disk works.
        if is_swapped || must_write || self.fault.is_some() || uptime >= self.write_due {
            self.fault = write(&record).err().map(|why| why.to_string());
            self.write_due = uptime + WRITE_INTERVAL;
            is_swapped &= self.fault.is_none();
        }
        if is_swapped {
            let holder = record.holder.map(|node| node.0);
            tracing::info!(generation = record.generation, holder, "the record has changed");
            self.record = record;
        }
        let record = self.record.clone();
        let fault = self.fault.clone();
        Answer {
            record,
            is_swapped,
            unix_ms: signed_unix_ms(),
            fault,
            recognition,
            receipt: receipt_at(uptime),
        }
    }

    /// The connection of this process has ended.
    pub fn hang_up(&mut self, process: u64) {
        self.callers.hang_up(process);
    }

    fn listen_to(&mut self, caller: &Caller, uptime: Duration) -> Recognition {
        if caller.seen.as_ref().is_some_and(|seen| self.record.catch_up(seen)) {
            tracing::warn!("a node knows a newer record, so this disk was restored from a copy");
            self.write_due = uptime;
        }
        let recognition = self.callers.recognise(caller, &self.record, uptime);
        if !recognition.is_rightful() {
            return recognition;
        }
        // Rule 109: each running node gets the time to tell what the witness has forgotten, or a restored witness could
        // lend its vote twice.
        if self.has_resumed && uptime < caller.silence_max() {
            cov_mark::hit!(resumed_witness_waits);
            return Recognition::Starting;
        }
        // Rule 107: the floor keeps an older image of a node from borrowing. It includes what the nodes have reported
        // during that time.
        self.record.floor = self.record.floor.max(self.callers.committed(&self.record));
        recognition
    }
}
