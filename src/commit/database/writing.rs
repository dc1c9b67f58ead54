//! What the application with the write lock has written, as far as it is not committed.
//!
//! The gate says who writes and how far the transaction is ([`crate::commit::gate::Hold`]). This is what that transaction
//! consists of.

use crate::capture::{JournalCapture, JournalCommit, WalCapture, WalTransaction};
use crate::cluster::Verdict;
use crate::core::Position;
use crate::store::Preview;

use crate::commit::file_api::{Errno, Reply};
use crate::commit::gate::Owner;

pub struct Writing {
    /// The lock owner that the kernel reports for writes, if it differs from the lock's (open-file locks).
    pub writes_as: Option<Owner>,
    /// The position that the transaction is made on.
    pub base: Position,
    pub follow: Follow,
    /// The operation that completes the transaction, and what it changes: while Raft decides.
    pub withheld: Option<(Withheld, Preview)>,
    /// The application has the database to itself, and a wal-index in its own memory.
    pub has_own_index: bool,
    /// It is not the first transaction under its hold.
    pub is_next: bool,
    /// The transaction says whether this node goes on without WAL mode, though the file says WAL.
    pub leaves_wal: Option<bool>,
    /// The daemon before this one had proposed the transaction.
    pub inherited: Option<InheritedProposal>,
}

/// A proposal of the daemon before this one. Its writer is still there, or was when that daemon ended.
pub struct InheritedProposal {
    pub verdict: Option<Verdict>,
    /// The operation that completes the transaction, once the kernel has asked for it again.
    pub withheld: Option<Withheld>,
}

/// What follows the writes.
pub enum Follow {
    Wal(WalCapture),
    Journal(JournalFollow),
}

/// A rollback journal being written.
pub struct JournalFollow {
    pub capture: JournalCapture,
    /// The database was written.
    pub dirty: bool,
}

impl Writing {
    pub fn new(base: Position, follow: Follow) -> Self {
        let (writes_as, withheld, inherited) = (None, None, None);
        let (has_own_index, is_next, leaves_wal) = (false, false, None);
        Self { writes_as, base, follow, withheld, has_own_index, is_next, leaves_wal, inherited }
    }
}

/// The operation that completes a transaction, not yet done (invisible-until-committed).
pub enum Withheld {
    /// The write of the WAL that completes the commit frame.
    WalWrite { offset: u64, data: Vec<u8>, transaction: WalTransaction, reply: Reply<u32> },
    /// The end of the rollback journal.
    Journal { end: JournalEnd, commit: JournalCommit, answer: JournalAnswer },
}

/// How a rollback journal ends (SQLite's journal modes DELETE, TRUNCATE, PERSIST).
#[derive(Debug, Clone)]
pub enum JournalEnd {
    Unlink,
    Truncate(u64),
    Zero {
        offset: u64,
        data: Vec<u8>,
    },
    /// The daemon's own change of a database: there is no journal.
    None,
}

/// The two forms of an answer to a journal's end.
pub enum JournalAnswer {
    Done(Reply<()>),
    Written(Reply<u32>, u32),
}

impl JournalAnswer {
    pub fn give(self, result: Result<(), Errno>) {
        match self {
            JournalAnswer::Done(reply) => reply(result),
            JournalAnswer::Written(reply, len) => reply(result.map(|()| len)),
        }
    }
}
