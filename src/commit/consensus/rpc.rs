//! The calls of the write path. [`crate::Service`] has their handler.

use serde::{Deserialize, Serialize};

use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{Command, Ticket};
use litefs_py_mesh::{Call, calls};
use litefs_py_store::CommitTime;

/// The number that all calls of this crate share. [`Group::call`](super::group::Group::call) carries their bytes.
pub const WRITE_METHOD: u8 = ProposeCall::NUMBER;

calls! {
    /// To the leader of this term: put this into the log. The verdict is not in the answer: the proposer learns it from
    /// its own applied log (Rule 6).
    pub ProposeCall = 64: Versioned<(u64, Command)> as 0 => Versioned<()> as 0;
    /// To the leader: grant me the cluster-wide write lock of a database. A repeated request with the same ticket keeps
    /// its place in the queue.
    pub LockCall = 64: Versioned<Hold> as 1 => Versioned<LockAnswer>;
    /// To the leader: release my lock, or cancel my request for it.
    pub UnlockCall = 64: Versioned<Hold> as 2 => Versioned<()> as 0;
    /// From the leader: somebody waits for the lock that you hold.
    pub RecallCall = 64: Versioned<Hold> as 3 => Versioned<()> as 0;
    /// From the leader of this new term: which locks do you hold? It must not grant them to a second node (Rule 14).
    pub HeldCall = 64: Versioned<u64> as 4 => Versioned<Vec<(DatabaseName, Ticket)>> as 4;
    /// Fetch the staged file with this hash and length from me; I am about to propose an entry that names it.
    pub StageCall = 64: Versioned<([u8; 32], u64)> as 5 => Versioned<Progress>;
    /// Which program writes this database? The leader knows the node, and that node knows the program.
    pub WriterCall = 64: Versioned<DatabaseName> as 6 => Versioned<Writer> as 5;
    /// To the leader of this new term: I was waiting for this database's lock when this previous leader died. A node
    /// that does not lead yet answers `Waiting`.
    pub WaitedForCall = 64: Versioned<(u64, DatabaseName, NodeId)> as 7 => Versioned<Progress>;
    /// What do programs on your node do with this path?
    pub UsageCall = 64: Versioned<DatabaseName> as 9 => Versioned<Usage> as 6;
    /// I am about to commit this transaction of the tree, which changes what these keys stand for (Rule 49).
    pub AnnounceCall = 64: Versioned<(u64, Vec<u64>)> as 10 => Versioned<()> as 0;
    /// When was this database last committed to?
    pub CommitTimeCall = 64: Versioned<DatabaseName> as 11 => Versioned<Option<CommitTime>> as 7;
    /// Like [`AnnounceCall`], for my records in this directory up to this number.
    pub AnnounceRecordsCall = 64: Versioned<(String, i64, Vec<u64>)> as 14 => Versioned<()> as 0;
}

/// One node's claim to the write lock of a database, under the leader of `term`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    pub term: u64,
    pub database: DatabaseName,
    pub ticket: Ticket,
}

/// Has no value. A variant with it keeps the numbers of the variants after it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Never {}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAnswer {
    Unused(Never),
    /// `index` is the last log entry that changed the database.
    Granted {
        index: u64,
    },
    /// Ask again, with the same ticket.
    Waiting,
    /// The answering node does not lead that term.
    NotLeader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    Done,
    Unused(Never),
    /// Ask again.
    Waiting,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The node that has the write lock. Only the leader knows it.
    pub node: Option<NodeId>,
    /// The program that has the lock on the answering node.
    pub program: Option<Program>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// A program has the path open as a database.
    pub is_open: bool,
    pub is_written_as_file: bool,
}

/// A program that holds a write lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// `None` if the process is not visible to its node.
    pub pid: Option<u32>,
    pub name: Option<String>,
    pub held_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_unchanged() {
        let done = &[1, 0];
        let id = litefs_py_base::TransactionId {
            node: NodeId(1),
            boot: litefs_py_base::Boot(2),
            sequence: 3,
        };
        let abandon =
            postcard::serialize_with_flavor(&Command::Abandon { id }, vec![1, 0, 7]).unwrap();
        ProposeCall::assert_wire(64, &abandon, done);
        for answer in [&[1, 1, 9][..], &[1, 2], &[1, 3]] {
            LockCall::assert_wire(64, b"\x01\x01\x07\x01a\x02\x09", answer);
        }
        assert_eq!(LockCall::read_answer(&[1, 2]).unwrap(), LockAnswer::Waiting);
        UnlockCall::assert_wire(64, b"\x01\x02\x07\x01a\x02\x09", done);
        RecallCall::assert_wire(64, b"\x01\x03\x07\x01a\x02\x09", done);
        HeldCall::assert_wire(64, &[1, 4, 7], b"\x01\x04\x01\x01a\x02\x09");
        StageCall::assert_wire(64, &[&[1, 5][..], &[8; 32], &[9]].concat(), &[1, 2]);
        WriterCall::assert_wire(64, b"\x01\x06\x01a", b"\x01\x05\x01\x02\x01\x01\x09\x01\x01p\x05");
        WaitedForCall::assert_wire(64, b"\x01\x07\x07\x01a\x02", done);
        UsageCall::assert_wire(64, b"\x01\x09\x01a", &[1, 6, 1, 0]);
        AnnounceCall::assert_wire(64, &[1, 10, 7, 2, 4, 5], done);
        CommitTimeCall::assert_wire(64, b"\x01\x0b\x01a", &[1, 7, 1, 9, 3, 4, 0]);
        AnnounceRecordsCall::assert_wire(64, b"\x01\x0e\x01d\x06\x01\x04", done);
    }
}
