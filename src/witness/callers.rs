//! Rule 108: tells the processes of one node apart, so that a clone cannot borrow the vote.
//!
//! A clone has the files of its original, and so has a node after a restart. They differ in that the original goes on asking.

use std::cmp::Reverse;
use std::time::Duration;

use crate::{Caller, Credit, Recognition, Record};
use litefs_py_base::{EntryId, NodeId};

/// A process that may still be running. Times are the witness's uptime.
struct Process {
    id: u64,
    node: NodeId,
    credit: Credit,
    /// The vote whose floor its log had reached at its last request.
    voter: Option<NodeId>,
    /// What it has reported as committed, unless it was refused.
    committed: Option<EntryId>,
    first_request: Duration,
    /// The last moment at which it has certainly been running.
    known_alive: Duration,
    last_request: Duration,
    expiry: Duration,
}

impl Process {
    /// Whether it could borrow the vote if it were alone.
    fn is_current(&self, record: &Record) -> bool {
        self.credit != Credit::Clone && self.voter.is_some() && self.voter == record.voter
    }

    fn rank(&self, record: &Record) -> impl Ord + use<> {
        (self.is_current(record), self.credit, Reverse(self.first_request), self.id)
    }

    /// The last moment at which it has certainly been running, given its next request. Any number of requests may arrive after
    /// the end of a process, so only the receipt of an answer proves that.
    fn alive_according_to(&self, next: &Caller) -> Duration {
        if next.receipt.is_none_or(|receipt| receipt == receipt_at(self.last_request)) {
            self.last_request
        } else {
            self.known_alive
        }
    }

    fn is_twin_of(&self, other: &Self) -> bool {
        self.node == other.node && self.id != other.id
    }
}

/// The receipt of the answer that the witness gives at this uptime.
pub fn receipt_at(uptime: Duration) -> u64 {
    uptime.as_nanos() as u64
}

#[derive(Default)]
pub struct Callers(Vec<Process>);

impl Callers {
    pub fn recognise(&mut self, caller: &Caller, record: &Record, now: Duration) -> Recognition {
        self.0.retain(|process| process.expiry > now);
        let known = self.0.iter().position(|process| process.id == caller.process);
        let known = known.map(|index| self.0.swap_remove(index));
        let mut process = Process {
            id: caller.process,
            node: caller.node,
            credit: caller.credit,
            voter: caller.voter.filter(|_| caller.last >= record.floor),
            committed: None,
            first_request: known.as_ref().map_or(now, |known| known.first_request),
            known_alive: known.map_or(Duration::ZERO, |known| known.alive_according_to(caller)),
            last_request: now,
            expiry: now.saturating_add(caller.silence_max()),
        };
        let recognition = self.compare(&process, record);
        process.committed = caller.committed.filter(|_| recognition.is_rightful());
        self.0.push(process);
        recognition
    }

    /// The last entry that a running node has reported as committed beside the vote of this record.
    pub fn committed(&self, record: &Record) -> Option<EntryId> {
        let current = self.0.iter().filter(|process| process.is_current(record));
        current.filter_map(|process| process.committed).max()
    }

    fn compare(&self, process: &Process, record: &Record) -> Recognition {
        let mut current = self.0.iter().filter(|other| other.is_current(record));
        let mut twins = self.0.iter().filter(|other| other.is_twin_of(process));
        let mut rivals = current
            .clone()
            .filter(|other| other.is_twin_of(process) && other.rank(record) > process.rank(record));
        let is_proven = rivals.clone().any(|rival| rival.known_alive > process.first_request);
        if is_proven || process.credit == Credit::Clone {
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

    /// Forgets the process, so that its successor need not wait. A twin that ran beside it is no successor.
    pub fn hang_up(&mut self, id: u64) {
        let Some(ended) = self.0.iter().find(|process| process.id == id) else { return };
        let would_profit = |other: &Process| {
            other.is_twin_of(ended)
                && other.credit != Credit::Clone
                && other.first_request < ended.last_request
        };
        if !self.0.iter().any(would_profit) {
            self.0.retain(|process| process.id != id);
        }
    }
}
