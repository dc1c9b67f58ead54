//! On the witness: decides which process may borrow its vote in the name of a node, if the node's machine was copied.
//!
//! The witness is the third machine of a two-node Raft cluster. A node that has lost the other one *borrows* the
//! witness's vote, and then commits alone. Two things in the witness's [`WitnessRecord`] limit that: a borrower must know
//! the witness's present Raft id, `voter`, and its log must reach the `floor`, an entry that is known to be committed.
//!
//! A *clone* is a second process that runs as the same node, such as a copied virtual machine. It must not borrow, but by
//! its files it looks like the node after a restart. Only the times of the requests (`x`) tell the two cases apart:
//!
//! ```text
//! restart:  old  x   x   x                    clone:  old  x   x   x   x   x
//!           new              x   x   x                new        x   x   x
//! ```
//!
//! So [`Callers`] lists the processes that have asked lately, and forgets each when it has been silent for too long.
//! Among *twins*, which are processes of the same node, only the one with the highest [`Process::rank`] may borrow.
//! [`Callers::judge`] has the cases.

use std::cmp::Reverse;
use std::time::Duration;

use crate::{Caller, Credibility, Recognition, WitnessRecord};
use litefs_py_base::{EntryId, NodeId};

/// A process of a node that has asked lately, and may still be running. Times are the witness's uptime.
struct Process {
    id: u64,
    node: NodeId,
    /// The process's own report of how much evidence it has that it is the real node. In ascending order: `Clone` (the
    /// witness has called it one before), `New`, `Proven` (it has held the vote, or replicated with the other node) and
    /// `Paired` (it is replicating with the other node now).
    credibility: Credibility,
    /// The Raft id that the process knows the witness by. The witness gets a new one each time that it is made a voter.
    voter: Option<NodeId>,
    /// Whether its log reached the floor at its last request.
    reaches_floor: bool,
    /// The last committed entry that it has reported, or `None` if it was not allowed to borrow then.
    committed: Option<EntryId>,
    first_request: Duration,
    last_request: Duration,
    /// The last moment at which it has certainly been running. See [`Self::alive_according_to`].
    known_alive: Duration,
    /// The process is forgotten at this time, unless it asks again.
    expiry: Duration,
}

impl Process {
    /// Whether nothing about the process itself keeps it from borrowing: it is not known as a clone, its log reaches the
    /// floor, and it knows the witness's present voter id.
    fn is_eligible(&self, record: &WitnessRecord) -> bool {
        self.credibility != Credibility::Clone
            && self.reaches_floor
            && self.voter.is_some()
            && self.voter == record.voter
    }

    /// Orders twins. An eligible one ranks higher, then the more credible one, then the one that asked first. The id
    /// only breaks a tie.
    fn rank(&self, record: &WitnessRecord) -> impl Ord + use<> {
        (self.is_eligible(record), self.credibility, Reverse(self.first_request), self.id)
    }

    /// Whether this process was still running after `other` had begun to ask.
    fn certainly_ran_beside(&self, other: &Self) -> bool {
        self.known_alive > other.first_request
    }

    /// Like [`Self::certainly_ran_beside`], but also true if a request of this process may only have arrived late.
    fn may_have_run_beside(&self, other: &Self) -> bool {
        self.last_request > other.first_request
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
            credibility: caller.credibility,
            voter: caller.voter,
            reaches_floor: caller.last_entry >= record.floor,
            committed: None,
            first_request: known.as_ref().map_or(now, |known| known.first_request),
            known_alive: known.map_or(Duration::ZERO, |known| known.alive_according_to(caller)),
            last_request: now,
            expiry: now.saturating_add(caller.silence_max()),
        };
        let recognition = self.judge(&process, record);
        process.committed = if recognition.may_borrow() { caller.committed } else { None };
        self.0.push(process);
        recognition
    }

    /// The last entry that any eligible process has reported as committed. The witness raises its floor to that. What a
    /// clone reports does not count.
    pub fn committed(&self, record: &WitnessRecord) -> Option<EntryId> {
        let eligible = self.0.iter().filter(|process| process.is_eligible(record));
        eligible.filter_map(|process| process.committed).max()
    }

    /// Judges a process against the others in the list. The first row that applies decides:
    ///
    /// | Case | Result | May borrow |
    /// |---|---|---|
    /// | It says that it is a clone, or a superior twin has certainly run beside it | `Clone` | No |
    /// | There is a superior twin, which may be itself before a restart | `Contested` | Once that twin is forgotten |
    /// | It is not eligible, while a process of either node is | `Behind` | No |
    /// | A twin may have run beside it. This only causes a warning, so it needs no proof. | `OriginalWithClone` | Yes |
    /// | Otherwise | `Sole` | Yes |
    ///
    /// A twin is *superior* if it is eligible and ranks higher. If no process is eligible, the last two rows apply to an
    /// ineligible one too. The floor is checked once more when a process really asks for the vote.
    fn judge(&self, process: &Process, record: &WitnessRecord) -> Recognition {
        let twins = || self.0.iter().filter(|other| other.is_twin_of(process));
        let superior_twins = || {
            twins()
                .filter(|twin| twin.is_eligible(record) && twin.rank(record) > process.rank(record))
        };
        let is_any_other_eligible = self.0.iter().any(|other| other.is_eligible(record));

        if process.credibility == Credibility::Clone
            || superior_twins().any(|twin| twin.certainly_ran_beside(process))
        {
            Recognition::Clone
        } else if superior_twins().next().is_some() {
            Recognition::Contested
        } else if !process.is_eligible(record) && is_any_other_eligible {
            Recognition::Behind
        } else if twins().any(|twin| twin.may_have_run_beside(process)) {
            Recognition::OriginalWithClone
        } else {
            Recognition::Sole
        }
    }

    /// Forgets a process whose connection has ended, so that its successor after a restart need not wait for its expiry.
    ///
    /// The process is kept if it may have run beside a twin. That twin may be a clone, which must not get to borrow
    /// merely because a connection broke. This needs no proof either, because a mistake only makes the twin wait.
    pub fn hang_up(&mut self, id: u64) {
        let Some(ended) = self.0.iter().find(|process| process.id == id) else { return };
        let may_be_unexposed_clone = |other: &Process| {
            other.is_twin_of(ended)
                && other.credibility != Credibility::Clone
                && ended.may_have_run_beside(other)
        };
        if !self.0.iter().any(may_be_unexposed_clone) {
            self.0.retain(|process| process.id != id);
        }
    }
}
