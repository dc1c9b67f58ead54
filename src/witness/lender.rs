//! All decisions of a witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! The witness keeps one record, which names the holder of the vote. The store passes each request to
//! [`Lender::answer`], which decides whether the requested *swap* (compare-and-swap) of the record is allowed. The clock
//! and the disk are arguments, so that tests run the same code.
//!
//! A node *borrows* the vote by swapping in a record with itself as the holder, and can then commit without the other
//! node. Two kinds of copies of a node must not borrow it:
//!
//! - A restored image lacks commits. Nodes report their last committed entry, which the record keeps as its *floor*, and
//!   a borrower's log has to reach the floor.
//! - A *clone* is a second process that runs as the same node, such as a copied virtual machine. By its files it looks
//!   like the node after a restart. The difference is that after a restart the old process is silent, while the original
//!   of a clone goes on sending requests.
//!
//! So [`Callers`] tracks the processes that have asked lately. Two processes of one node are *twins* until it is known
//! which case they are. The twin with the higher rank ([`Process::rank`]) counts as the real node, and only that one is
//! *rightful*, which means that it may borrow.
//!
//! # Rules
//! - **A restored witness learns from the nodes.** Each request repeats the last record that the node has seen, and the
//!   witness adopts a later one. After its start, it lends nothing until each running node has had time to ask. Without
//!   this rule, a witness that is restored from an image older than node A's loan would lend to node B too.
//! - **The disk is tested before it is needed.** The witness writes its record every 8 s while nodes ask, and for each
//!   `litefs-py can-stop`. Without this rule, a worn SD card would go unnoticed until a node is stopped. The other node
//!   could then not borrow the vote, and all writes would end.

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
    /// Whether the witness already had a vote when it started. Its disk may then be an old image, and the nodes may know
    /// a later record.
    had_vote_at_start: bool,
    /// The uptime at which the record is written next.
    write_due: Duration,
    /// The error of the last write, if that failed.
    fault: Option<String>,
}

impl Lender {
    /// Starts with the record that was read from the disk.
    pub fn new(record: WitnessRecord) -> Self {
        Self {
            had_vote_at_start: record.voter.is_some(),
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
            let last_entry = caller.as_ref().and_then(|caller| caller.last);
            // The floor belongs to the present voter id, and does not apply to a record with a new one.
            let is_behind = next.voter == self.record.voter && last_entry < self.record.floor;
            next.holder.is_none() || (is_rightful && !is_behind)
        };

        // Swap in a copy, which replaces `self.record` only when it is on the disk.
        let mut record = self.record.clone();
        let mut is_swapped = match swap {
            Some(next) if is_allowed(&next) => record.swap(next),
            _ => false,
        };
        // After a failed write, the file may have the old or the new record. Writing again with each request ends that
        // doubt, and shows when the disk works again.
        if is_swapped || must_write || self.fault.is_some() || uptime >= self.write_due {
            self.fault = write(&record).err().map(|why| why.to_string());
            self.write_due = uptime + WRITE_INTERVAL;
            if self.fault.is_some() {
                is_swapped = false;
            }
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
        // `catch_up` adopts the record that the node has seen, and returns true, if that is later than the witness's own.
        if let Some(seen) = &caller.seen
            && self.record.catch_up(seen)
        {
            tracing::warn!("a node knows a newer record, so this disk was restored from a copy");
            self.write_due = uptime;
        }
        let recognition = self.callers.recognise(caller, &self.record, uptime);
        if !recognition.is_rightful() {
            return recognition;
        }
        // A running node asks at least once within `silence_max`. Wait that long after a start, so that each has reported
        // what the witness may have forgotten. Otherwise a restored witness could lend its vote twice.
        if self.had_vote_at_start && uptime < caller.silence_max() {
            cov_mark::hit!(resumed_witness_waits);
            return Recognition::Starting;
        }
        // Raise the floor to the latest commit that any node has reported, also during the wait above.
        self.record.floor = self.record.floor.max(self.callers.committed(&self.record));
        recognition
    }
}

/// A process of a node that has asked lately, and may still be running. Times are the witness's uptime.
struct Process {
    id: u64,
    node: NodeId,
    /// How much evidence the process has that it is no clone, by its own report.
    credit: Credibility,
    /// The Raft voter id that the process knows the witness by. It is `None` if the process knows of no vote, or if its
    /// log did not reach the floor at its last request.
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
    /// Whether the process could borrow the vote if it had no twin: it is not known as a clone, its log reaches the floor,
    /// and it knows the witness's present voter id.
    fn is_eligible(&self, record: &WitnessRecord) -> bool {
        self.credit != Credibility::Clone && self.voter.is_some() && self.voter == record.voter
    }

    /// Orders the processes of one node. The greatest counts as the real node: an eligible one, then the one with more
    /// evidence, then the one that asked first. The id only breaks a tie.
    fn rank(&self, record: &WitnessRecord) -> impl Ord + use<> {
        (self.is_eligible(record), self.credit, Reverse(self.first_request), self.id)
    }

    /// Returns the new value of `known_alive`, given the `next` request of the process.
    ///
    /// The arrival of a request does not prove that its sender still runs, because the network can deliver it after the
    /// process has ended. So each answer has a *receipt*, which the process repeats in its next request. That proves that
    /// it was running when the witness answered. A node of release 0.5.0 sends no receipt, and is believed.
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

/// The receipt of the answer that the witness gives at this uptime. It is simply that uptime, so it need not be stored.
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
        // Take the caller's earlier entry out of the list, so that it is compared only with the other processes.
        let index = self.0.iter().position(|process| process.id == caller.process);
        let known = index.map(|index| self.0.swap_remove(index));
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
        let eligible = self.0.iter().filter(|process| process.is_eligible(record));
        eligible.filter_map(|process| process.committed).max()
    }

    /// Judges a process, which is not in the list at this moment, against those that are. The first case that applies
    /// decides, and only the last two are rightful.
    fn compare(&self, process: &Process, record: &WitnessRecord) -> Recognition {
        let mut eligible = self.0.iter().filter(|other| other.is_eligible(record));
        let mut twins = self.0.iter().filter(|other| other.is_twin_of(process));
        // A rival is an eligible twin that ranks higher.
        let mut rivals = eligible
            .clone()
            .filter(|other| other.is_twin_of(process) && other.rank(record) > process.rank(record));
        // A rival that was alive after this process had begun cannot be its predecessor from before a restart.
        let ran_beside_rival =
            rivals.clone().any(|rival| rival.known_alive > process.first_request);
        if ran_beside_rival || process.credit == Credibility::Clone {
            Recognition::Clone
        } else if rivals.next().is_some() {
            // The rival may be a predecessor that has ended. This process has to wait until the rival is forgotten.
            Recognition::Contested
        } else if !process.is_eligible(record) && eligible.next().is_some() {
            // Another process, of either node, is more up to date.
            Recognition::Behind
        } else if twins.any(|twin| twin.last_request > process.first_request) {
            // A twin has asked since this process began, but is no rival.
            Recognition::Original
        } else {
            Recognition::Sole
        }
    }

    /// Forgets a process whose connection has ended, so that its successor after a restart need not wait for its expiry.
    ///
    /// The process is kept if a twin was already asking while it ran. Such a twin is no successor but possibly a clone,
    /// and must not become the real node merely because a connection broke.
    pub fn hang_up(&mut self, id: u64) {
        let Some(ended) = self.0.iter().find(|process| process.id == id) else { return };
        let ran_beside_it = |other: &Process| {
            other.is_twin_of(ended)
                && other.credit != Credibility::Clone
                && other.first_request < ended.last_request
        };
        if !self.0.iter().any(ran_beside_it) {
            self.0.retain(|process| process.id != id);
        }
    }
}
