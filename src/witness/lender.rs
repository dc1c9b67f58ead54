//! All decisions of a witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! The witness keeps one record with these fields: the `holder` of the vote; `voter`, the witness's id in Raft, which is
//! new each time that it is made a voter; the `floor` (see below); and `generation`, the record's version.
//!
//! A node borrows the vote by a *swap* (compare-and-swap on the generation) to a record with itself as the holder, and
//! can then commit without the other node. Each [`Question`] goes to [`Lender::answer`], which decides whether its swap
//! is allowed. The uptime and the disk are arguments, so that tests run the same code.
//!
//! Two kinds of copies of a node must not borrow the vote:
//!
//! - A restored image lacks commits. Nodes report their last committed entry, which the record keeps as its *floor*, and
//!   a borrower's log has to reach the floor.
//! - A *clone* is a second process that runs as the same node, such as a copied virtual machine. [`Callers`] compares
//!   the processes that have asked lately, and its [`Recognition`] of each says whether that may borrow.
//!
//! # Rules
//! - **A restored witness learns from the nodes.** Each request repeats the last record that the node has seen, and the
//!   witness adopts a later one. After its start, it lends nothing until each running node has had time to ask. Without
//!   this rule, a witness that is restored from an image older than node A's loan would lend to node B too.
//! - **The disk is tested before it is needed.** The witness writes its record every 8 s while nodes ask, and for each
//!   `litefs-py can-stop`. Without this rule, a worn SD card would go unnoticed until a node is stopped. The other node
//!   could then not borrow the vote, and all writes would end.

use std::io;
use std::time::Duration;

use crate::callers::{Callers, receipt_at};
use crate::{Answer, Caller, Question, Recognition, WitnessRecord};
use litefs_py_base::clock::signed_unix_ms;

/// While nodes ask, the record is written this often. That stores the floor, and tests the disk, so that a worn one is
/// noticed before a node needs to borrow the vote.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_secs(8);

/// The witness's state in memory, which answers the requests of the nodes.
pub struct Lender {
    /// The present record. Each swap is on the disk, but what the nodes have reported may not be yet.
    record: WitnessRecord,
    callers: Callers,
    /// Whether the record had a voter id when the witness started, that is, whether the witness was a voter of a cluster.
    /// Its disk may then be an old image, and the nodes may know a later record.
    was_voter_at_start: bool,
    /// The uptime at which the record is written next.
    write_due: Duration,
    /// The error of the last write, if that failed.
    fault: Option<String>,
}

impl Lender {
    /// Starts with the record that was read from the disk.
    pub fn new(record: WitnessRecord) -> Self {
        Self {
            was_voter_at_start: record.voter.is_some(),
            record,
            callers: Callers::default(),
            write_due: Duration::ZERO,
            fault: None,
        }
    }

    pub fn record(&self) -> &WitnessRecord {
        &self.record
    }

    /// Answers one request. `uptime` is the time since [`Self::new`], and `write` stores a record durably.
    pub fn answer(
        &mut self,
        question: Question,
        uptime: Duration,
        write: impl FnOnce(&WitnessRecord) -> io::Result<()>,
    ) -> Answer {
        let Question { swap, caller, must_write } = question;
        let recognition = caller.as_ref().map(|caller| self.learn_from_caller(caller, uptime));
        let may_borrow = recognition.is_some_and(Recognition::may_borrow);
        // A record without a holder lends nothing, so any caller may swap it in. The nodes judge when that is safe.
        let is_allowed = |next: &WitnessRecord| {
            next.holder.is_none() || (may_borrow && self.reaches_floor(caller.as_ref(), next))
        };

        // Swap in a copy, which replaces `self.record` only when it is on the disk.
        let mut candidate = self.record.clone();
        let has_candidate_changed = match swap {
            Some(next) if is_allowed(&next) => candidate.swap(next),
            _ => false,
        };
        // `must_write` asks for a test of the disk. After a failed write, the file may have the old or the new record.
        // Writing again with each request ends that doubt, and shows when the disk works again.
        if has_candidate_changed || must_write || self.fault.is_some() || uptime >= self.write_due {
            self.fault = write(&candidate).err().map(|why| why.to_string());
            self.write_due = uptime + WRITE_INTERVAL;
        }
        let is_swapped = has_candidate_changed && self.fault.is_none();
        if is_swapped {
            let holder = candidate.holder.map(|node| node.0);
            tracing::info!(generation = candidate.generation, holder, "the record has changed");
            self.record = candidate;
        }
        Answer {
            record: self.record.clone(),
            is_swapped,
            unix_ms: signed_unix_ms(),
            fault: self.fault.clone(),
            recognition,
            // The caller repeats this in its next request, which proves to `Callers` that it was running now.
            receipt: receipt_at(uptime),
        }
    }

    /// Whether the caller's log is long enough for it to hold the vote of the record `next`. A leader picks a new voter id
    /// and a new floor each time that it gives the witness a vote, so the present floor does not apply to another id.
    fn reaches_floor(&self, caller: Option<&Caller>, next: &WitnessRecord) -> bool {
        let last_entry = caller.and_then(|caller| caller.last_entry);
        next.voter != self.record.voter || last_entry >= self.record.floor
    }

    /// Notes that the connection of the process with this id has ended.
    pub fn hang_up(&mut self, process: u64) {
        self.callers.hang_up(process);
    }

    /// Learns from what a node reports about itself, and judges whether that process may borrow.
    fn learn_from_caller(&mut self, caller: &Caller, uptime: Duration) -> Recognition {
        // `catch_up` adopts the record that the node has seen, and returns true, if that is later than the witness's own.
        if let Some(seen) = &caller.last_record
            && self.record.catch_up(seen)
        {
            tracing::warn!("a node knows a newer record, so this disk was restored from a copy");
            self.write_due = uptime;
        }
        let recognition = self.callers.recognise(caller, &self.record, uptime);
        if !recognition.may_borrow() {
            return recognition;
        }
        // A running node asks at least once within `silence_max`. Wait that long after a start, so that each has reported
        // what the witness may have forgotten. Otherwise a restored witness could lend its vote twice.
        if self.was_voter_at_start && uptime < caller.silence_max() {
            cov_mark::hit!(resumed_witness_waits);
            return Recognition::Starting;
        }
        // Raise the floor to the latest commit that any node has reported. That includes those reported during the wait.
        self.record.floor = self.record.floor.max(self.callers.committed(&self.record));
        recognition
    }
}
