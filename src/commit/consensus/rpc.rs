//! The remote procedure calls that the write path makes between nodes, with their wire format. [`crate::Service`]
//! answers them.
//!
//! They propose transactions to the Raft leader, manage the cluster-wide write lock of each database, send large
//! transactions ahead as *staged* files, and ask what programs on another node are doing.
//!
//! In the table below, `Name = 64: Versioned<Request> as N => Versioned<Answer> as M` declares a call. All share the
//! method number 64. A message is a version byte, the tag `N` or `M` if it has one, and the value in postcard's
//! encoding. So the tags, and the order of fields and variants, must never change.
//!
//! A request's tag selects the call, so a new call takes a tag above all earlier ones. An answer's tag selects nothing,
//! and is only part of the format.

use serde::{Deserialize, Serialize};

use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::{Command, Ticket};
use litefs_py_mesh::{Call, calls};
use litefs_py_store::CommitTime;

/// The number that all calls of this crate share. [`Group::call`](super::group::Group::call) carries their bytes.
pub const WRITE_METHOD: u8 = ProposeCall::NUMBER;

calls! {
    /// `(term, command)`: asks the leader of `term` to put the command into the log. The answer does not say whether it is
    /// accepted: the proposer learns that from its own applied log.
    pub ProposeCall = 64: Versioned<(u64, Command)> as 0 => Versioned<()> as 0;
    /// Asks the leader for the write lock of a database. A repeated request with the same ticket keeps its place in the
    /// queue.
    pub LockCall = 64: Versioned<LockTicket> as 1 => Versioned<LockAnswer>;
    /// Tells the leader that the caller releases its lock, or cancels its request for it.
    pub UnlockCall = 64: Versioned<LockTicket> as 2 => Versioned<()> as 0;
    /// The leader asks a node to release a lock, because somebody waits for it.
    pub RecallCall = 64: Versioned<LockTicket> as 3 => Versioned<()> as 0;
    /// `term`: the leader of that new term asks a node which locks it holds, so as not to grant them to a second node.
    pub HeldCall = 64: Versioned<u64> as 4 => Versioned<Vec<(DatabaseName, Ticket)>> as 4;
    /// `(sha256, length)`: asks a node to fetch that staged file from the caller, which is about to propose it.
    pub StageCall = 64: Versioned<([u8; 32], u64)> as 5 => Versioned<Progress>;
    /// Asks which program writes this database. The leader knows the node, and that node knows the program.
    pub WriterCall = 64: Versioned<DatabaseName> as 6 => Versioned<Writer> as 5;
    /// `(term, database, previous_leader)`: tells the leader of the new `term` that the caller was waiting for the
    /// database's lock when `previous_leader` died. The new leader then keeps the lock for that node, which probably held
    /// it. A node that does not lead yet answers `Waiting`.
    pub WaitedForCall = 64: Versioned<(u64, DatabaseName, NodeId)> as 7 => Versioned<Progress>;
    /// Asks a node whether its programs use this path, as a database or as an ordinary file.
    pub UsageCall = 64: Versioned<DatabaseName> as 9 => Versioned<Usage> as 6;
    /// `(txid, keys)`: announces that the caller is about to commit that transaction to the internal database of files
    /// and directories. The keys stand for the files and names that it changes, so that their readers can wait for it.
    pub AnnounceCall = 64: Versioned<(u64, Vec<u64>)> as 10 => Versioned<()> as 0;
    /// Asks when this database was last committed to.
    pub CommitTimeCall = 64: Versioned<DatabaseName> as 11 => Versioned<Option<CommitTime>> as 7;
    /// `(directory, last_number, keys)`: like [`AnnounceCall`], for the changes of files in an application's directory that
    /// the caller puts into the log as small numbered *records*, without a transaction.
    pub AnnounceRecordsCall = 64: Versioned<(String, i64, Vec<u64>)> as 14 => Versioned<()> as 0;
}

/// Identifies one node's request for the write lock of a database, and later its hold of it, under the leader of
/// `term`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTicket {
    pub term: u64,
    pub database: DatabaseName,
    pub ticket: Ticket,
}

/// A type without values. A variant that contains it is a placeholder, which keeps the numbers of the variants after
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Never {}

/// The leader's answer to a [`LockCall`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockAnswer {
    Unused(Never),
    /// The caller has the lock. `index` is the last log entry that changed the database, which it must apply first.
    Granted {
        index: u64,
    },
    /// The lock is not free yet. The caller asks again, with the same ticket.
    Waiting,
    /// The answering node does not lead that term.
    NotLeader,
}

/// The answer to a call whose work may take longer than one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Progress {
    Done,
    Unused(Never),
    /// The work is not done yet, and the caller asks again.
    Waiting,
}

/// The answer to a [`WriterCall`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    /// The node that has the write lock. Only the leader knows it.
    pub node: Option<NodeId>,
    /// The program that has the lock on the answering node.
    pub program: Option<Program>,
}

/// How the programs of one node use a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// A program has the path open as a database.
    pub is_open: bool,
    /// A program writes an ordinary file at the path.
    pub is_written_as_file: bool,
}

/// A program that holds a write lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    /// The process id. It is `None` if the process is not visible to its node.
    pub pid: Option<u32>,
    pub name: Option<String>,
    /// For how long the program has held the lock, in milliseconds.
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
