//! The witness's machine: the product's [`Lender`] on a simulated disk, and what the checker knows of its window.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use litefs_py_base::{EntryId, NodeId};
use litefs_py_witness::{Answer, Caller, Lender, Question, Recognition, WitnessRecord};

use super::{MILLI, SECOND};
use crate::is_without;
use crate::net::{CLONE, Life};
use crate::os::threads::machine;

/// The witness takes a process for dead after this silence, and lends nothing for this long after its own start.
const SILENCE_MAX: u64 = 5 * SECOND;

/// What the witness's disk has.
#[derive(Clone, Default)]
pub struct Stored {
    record: WitnessRecord,
    /// The last committed entry that a node had reported before the record was written.
    reported: Option<EntryId>,
}

/// A process that has asked the witness since its start.
struct Heard {
    node: NodeId,
    process: u64,
    first_request: u64,
    last_request: u64,
    /// It could have borrowed the vote at its last request.
    is_current: bool,
}

pub struct WitnessMachine {
    lender: Lender,
    started: u64,
    pub disk: Stored,
    pub is_disk_broken: bool,
    /// The last committed entry that a node has reported.
    reported: Option<EntryId>,
    /// The generation that a restored disk has lost, until a node has told the witness of it.
    forgotten: Option<u64>,
    heard: BTreeMap<Life, Heard>,
}

impl WitnessMachine {
    pub fn new(disk: Stored) -> Self {
        Self {
            lender: Lender::new(disk.record.clone()),
            started: machine().now,
            reported: disk.reported,
            disk,
            is_disk_broken: false,
            forgotten: None,
            heard: BTreeMap::new(),
        }
    }

    pub fn record(&self) -> &WitnessRecord {
        self.lender.record()
    }

    /// Cuts the power, and starts from this disk.
    pub fn restart(&mut self, disk: Stored) {
        let generation = self.record().generation;
        let lost = (generation > disk.record.generation).then_some(generation);
        *self = Self { forgotten: self.forgotten.max(lost), ..Self::new(disk) };
    }

    /// The process has ended, and its kernel has closed the connection.
    pub fn hang_up(&mut self, life: Life) {
        if let Some(heard) = self.heard.remove(&life) {
            self.lender.hang_up(heard.process);
        }
    }

    pub fn answer(&mut self, from: Life, question: Question) -> Answer {
        let caller = question.caller.clone().unwrap();
        let uptime = Duration::from_nanos(machine().now - self.started);
        let answer = self.lender.answer(weaken(question), uptime, |record| {
            if self.is_disk_broken {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            self.disk = Stored { record: record.clone(), reported: self.reported };
            Ok(())
        });
        self.note(from, &caller, &answer);
        answer
    }

    fn note(&mut self, from: Life, caller: &Caller, answer: &Answer) {
        let now = machine().now;
        let votes = caller.voter.is_some() && caller.voter == answer.record.voter;
        if votes && answer.recognition.is_some_and(Recognition::may_borrow) {
            self.reported = self.reported.max(caller.committed);
        }
        let seen = caller.last_record.as_ref().map_or(0, |record| record.generation);
        self.forgotten.take_if(|generation| seen >= *generation);
        let heard = Heard {
            node: caller.node,
            process: caller.process,
            first_request: self.heard.get(&from).map_or(now, |heard| heard.first_request),
            last_request: now,
            is_current: votes && caller.last_entry >= answer.record.floor,
        };
        self.heard.insert(from, heard);
    }

    /// Whether nobody can tell that this node holds the vote.
    pub fn may_have_lent_to(&self, node: usize) -> bool {
        self.forgotten.is_some() || self.record().holder == Some(NodeId(node as u64))
    }

    /// Why the witness cannot know that the loan which it has just made to this process is wrong. `restored_log` is the end
    /// of its log, if it is from an image and has not caught up.
    pub fn excuse(&self, borrower: Life, restored_log: Option<EntryId>) -> Option<&'static str> {
        if self.forgotten.is_some() && machine().now >= self.started + SILENCE_MAX {
            return Some("no node has told the restored witness what it has forgotten");
        }
        if restored_log.is_some() && restored_log >= self.reported {
            return Some("the restored node has all that was reported to the witness");
        }
        (borrower.node == CLONE && !self.hears_original_of(borrower))
            .then_some("the witness does not hear the original of the clone")
    }

    /// Whether a process of the same node was there before the clone, and still asks.
    fn hears_original_of(&self, clone: Life) -> bool {
        let clone = &self.heard[&clone];
        self.heard.iter().any(|(life, other)| {
            life.node != CLONE
                && other.node == clone.node
                && other.is_current
                && other.first_request < clone.first_request
                && machine().now + 100 * MILLI < other.last_request + SILENCE_MAX
        })
    }
}

/// Takes a protection away from the witness if a switch says so, to show that the checks notice.
fn weaken(mut question: Question) -> Question {
    question.must_write &= !is_without("disk-test");
    if let Some(caller) = &mut question.caller {
        if is_without("floor") {
            caller.committed = None;
        }
        if is_without("processes") {
            caller.process = caller.node.0;
        }
    }
    question
}
