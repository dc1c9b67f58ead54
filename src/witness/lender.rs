//! All decisions of a witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! The witness keeps one record, which names the holder of the vote. The store passes each request to
//! [`Lender::answer`], which decides whether the requested *swap* (compare-and-swap) of the record is allowed. The clock
//! and the disk are arguments, so that tests run the same code.
//!
//! Two kinds of copies of a node must not borrow the vote:
//! - A restored image lacks commits. Nodes report their last committed entry, which the record keeps as its *floor*, and
//!   a borrower's log has to reach the floor.
//! - A *clone* is a second process that runs as the same node. It has the files of its original, and so has a node
//!   after a restart. The difference is that an original goes on asking, so [`Callers`] tracks the recent processes of
//!   each node.
//!
//! # Rules
//! - **A restored witness learns from the nodes.** Each request repeats the last record that the node has seen, and the
//!   witness adopts a later one. After its start, it lends nothing until each running node has had time to ask. Without
//!   it, the witness goes back to an image from before node A's loan, and node B borrows too.
//! - **The disk is tested before it is needed.** The witness writes its record every 8 s while nodes ask, and for each
//!   `litefs-py can-stop`. Without it, the cluster is called safe beside a worn SD card, and the next stop ends all
//!   writes.

use std::cmp::Reverse;
use std::io;
use std::time::Duration;

use crate::{Answer, Caller, Credibility, Question, Recognition, WitnessRecord};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::{EntryId, NodeId};

/// While nodes ask, the record is written this often. That stores the floor, and tests the disk, so that a worn one is
/// noticed before a node needs to borrow the vote.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_secs(8);

/// The witness's state in memory, which answers the requests of the nodes.
pub struct Lender {
    /// The present record. Only its floor may be ahead of the disk.
    record: WitnessRecord,
    callers: Callers,
    /// Whether the witness had a vote when it started, so that nodes may know more than it does.
    has_resumed: bool,
    /// The uptime at which the record is written next.
    write_due: Duration,
    /// The error of the last write, if that failed.
    fault: Option<String>,
}

impl Lender {
    /// Starts with the record that was read from the disk.
    pub fn new(record: WitnessRecord) -> Self {
        Self {
            has_resumed: record.voter.is_some(),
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
        let is_rightful = recognition.is_some_and(Recognition::is_rightful);
        // Anyone may clear the holder. Only the real node, with a log that reaches the floor, may set one.
        let is_allowed = |next: &WitnessRecord| {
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

    /// Notes that the connection of the process with this id has ended.
    pub fn hang_up(&mut self, process: u64) {
        self.callers.hang_up(process);
    }

    /// Learns from what a node reports about itself, and judges whether the caller is the real node.
    fn learn_from_caller(&mut self, caller: &Caller, uptime: Duration) -> Recognition {
        if caller.seen.as_ref().is_some_and(|seen| self.record.catch_up(seen)) {
            tracing::warn!("a node knows a newer record, so this disk was restored from a copy");
            self.write_due = uptime;
        }
        let recognition = self.callers.recognise(caller, &self.record, uptime);
        if !recognition.is_rightful() {
            return recognition;
        }
        // Each running node gets the time to report what the witness has forgotten. Otherwise a restored witness could
        // lend its vote twice.
        if self.has_resumed && uptime < caller.silence_max() {
            cov_mark::hit!(resumed_witness_waits);
            return Recognition::Starting;
        }
        // The floor keeps an older image of a node from borrowing. This includes what the nodes have reported during the
        // wait above.
        self.record.floor = self.record.floor.max(self.callers.committed(&self.record));
        recognition
    }
}

/// A process of a node that has asked lately, and may still be running. Times are the witness's uptime.
struct Process {
    id: u64,
    node: NodeId,
    credit: Credibility,
    /// The witness's voter id according to the process, or `None` if its log lacked the floor at its last request.
    voter: Option<NodeId>,
    /// The last committed entry that it has reported, or `None` if the process was not accepted as the real node.
    committed: Option<EntryId>,
    first_request: Duration,
    /// The last moment at which it has certainly been running.
    known_alive: Duration,
    last_request: Duration,
    /// The process is forgotten at this time, unless it asks again.
    expiry: Duration,
}

impl Process {
    /// Whether the process could borrow the vote if it had no twin.
    fn is_current(&self, record: &WitnessRecord) -> bool {
        self.credit != Credibility::Clone && self.voter.is_some() && self.voter == record.voter
    }

    /// Orders the processes of one node. The greatest counts as the real node.
    fn rank(&self, record: &WitnessRecord) -> impl Ord + use<> {
        (self.is_current(record), self.credit, Reverse(self.first_request), self.id)
    }

    /// Returns the new value of `known_alive`, given the next request of the process. Any number of requests may arrive
    /// after the end of a process, so only the receipt of an answer proves that it was running.
    fn alive_according_to(&self, next: &Caller) -> Duration {
        if next.receipt.is_none_or(|receipt| receipt == receipt_at(self.last_request)) {
            self.last_request
        } else {
            self.known_alive
        }
    }

    /// Whether the two are different processes that run as the same node.
    fn is_twin_of(&self, other: &Self) -> bool {
        self.node == other.node && self.id != other.id
    }
}

/// The receipt of the answer that the witness gives at this uptime.
pub fn receipt_at(uptime: Duration) -> u64 {
    uptime.as_nanos() as u64
}

/// The processes that have asked the witness lately.
#[derive(Default)]
pub struct Callers(Vec<Process>);

impl Callers {
    /// Notes a request, and judges its sender by comparing it with the other processes.
    pub fn recognise(
        &mut self,
        caller: &Caller,
        record: &WitnessRecord,
        now: Duration,
    ) -> Recognition {
        self.0.retain(|process| process.expiry > now);
        let known = self.0.iter().position(|process| process.id == caller.process);
        let known = known.map(|index| self.0.swap_remove(index));
        let mut process = Process {
            id: caller.process,
            node: caller.node,
            credit: caller.credit,
            voter: if caller.last >= record.floor { caller.voter } else { None },
            committed: None,
            first_request: known.as_ref().map_or(now, |known| known.first_request),
            known_alive: known.map_or(Duration::ZERO, |known| known.alive_according_to(caller)),
            last_request: now,
            expiry: now.saturating_add(caller.silence_max()),
        };
        let recognition = self.compare(&process, record);
        process.committed = if recognition.is_rightful() { caller.committed } else { None };
        self.0.push(process);
        recognition
    }

    /// The last entry that any process which could borrow this record's vote has reported as committed.
    pub fn committed(&self, record: &WitnessRecord) -> Option<EntryId> {
        let current = self.0.iter().filter(|process| process.is_current(record));
        current.filter_map(|process| process.committed).max()
    }

    /// Judges a process, which is not in the list at this moment, against those that are.
    fn compare(&self, process: &Process, record: &WitnessRecord) -> Recognition {
        let mut current = self.0.iter().filter(|other| other.is_current(record));
        let mut twins = self.0.iter().filter(|other| other.is_twin_of(process));
        let mut rivals = current
            .clone()
            .filter(|other| other.is_twin_of(process) && other.rank(record) > process.rank(record));
        // A rival that was alive after this process had begun cannot be its predecessor from before a restart.
        let is_proven = rivals.clone().any(|rival| rival.known_alive > process.first_request);
        if is_proven || process.credit == Credibility::Clone {
            Recognition::Clone
        } else if rivals.next().is_some() {
            Recognition::Contested
        } else if !process.is_current(record) && current.next().is_some() {
            Recognition::Behind
        } else if twins.any(|twin| twin.last_request > process.first_request) {
            Recognition::Original
        } else {
            Recognition::Sole
        }
    }

    /// Forgets a process whose connection has ended, so that its successor after a restart need not wait. The process is
    /// kept if a twin has run beside it, because that twin is no successor, and must not take its place sooner.
    pub fn hang_up(&mut self, id: u64) {
        let Some(ended) = self.0.iter().find(|process| process.id == id) else { return };
        let would_profit = |other: &Process| {
            other.is_twin_of(ended)
                && other.credit != Credibility::Clone
                && other.first_request < ended.last_request
        };
        if !self.0.iter().any(would_profit) {
            self.0.retain(|process| process.id != id);
        }
    }
}
