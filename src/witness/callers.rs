//! Rule 108: tells the processes of one node apart, so that a clone cannot borrow the vote.
//!
//! A clone has the files of its original, and so has a node after a restart. They differ in that the original goes on asking.

use std::cmp::Reverse;
use std::time::Duration;

use crate::{Caller, Credibility, Recognition, Record};
use litefs_py_base::{EntryId, NodeId};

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
    fn is_current(&self, record: &Record) -> bool {
        self.credit != Credibility::Clone && self.voter.is_some() && self.voter == record.voter
    }

    /// Orders the processes of one node. The greatest counts as the real node.
    fn rank(&self, record: &Record) -> impl Ord + use<> {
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
    pub fn recognise(&mut self, caller: &Caller, record: &Record, now: Duration) -> Recognition {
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
    pub fn committed(&self, record: &Record) -> Option<EntryId> {
        let current = self.0.iter().filter(|process| process.is_current(record));
        current.filter_map(|process| process.committed).max()
    }

    /// Judges a process, which is not in the list at this moment, against those that are.
    fn compare(&self, process: &Process, record: &Record) -> Recognition {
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
