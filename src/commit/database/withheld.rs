//! The file operation that completes a transaction, and the stages through which its COMMIT passes.
//!
//! SQLite commits with one last operation, the *commit point*: the write of the commit frame in WAL mode, or the end of
//! the rollback journal. The daemon neither performs nor answers it until the Raft log has accepted or refused the
//! transaction, which is the *verdict*. So the application's thread waits in the kernel, and nobody reads a transaction
//! before it is committed. [`Withheld`] stores the operation meanwhile, and [`super::committing`] moves it through
//! these [`CommitStage`]s:
//!
//! ```text
//! Writing -> (BehindTail) -> (Building) -> Proposed -> Answered
//!
//! After a restart of the daemon:
//! Inherited -> Resent or Decided -> Answered
//! ```
//!
//! The stages in parentheses are skipped unless they are needed. An inherited proposal that never reached the log is
//! proposed anew, and so goes on to `Proposed`. A transaction that fails early or changes nothing is never proposed.

use super::storage::Storage;
use crate::file_api::{Errno, FileKind, Reply};
use litefs_py_logic::capture::{JournalCommit, WalTransaction};
use litefs_py_logic::cluster::Verdict;
use litefs_py_store::Preview;

/// The operation that completes a transaction, with the reply for which the application waits.
pub enum Withheld {
    /// The write to the WAL that completes the commit frame.
    WalWrite { offset: u64, data: Vec<u8>, transaction: WalTransaction, reply: Reply<u32> },
    /// The end of the rollback journal. `changes` lists the pages that the transaction has written.
    Journal { operation: JournalOperation, changes: JournalCommit, reply: OperationReply },
}

impl Withheld {
    /// Takes the reply out, so that the caller can answer `EINTR`.
    ///
    /// A process cannot die while the kernel waits for the reply to its request. The daemon cannot see the signals of a
    /// writer outside its PID namespace, so during an outage it interrupts such a writer regularly. A killed writer then
    /// dies, and a live one repeats the operation with a new reply.
    ///
    /// SQLite repeats a write and a truncation (`seekAndWriteFd` and `robust_ftruncate`, `os_unix.c`). It does not
    /// repeat an unlink, so the result is `None` for that.
    pub fn take_repeatable_reply(&mut self) -> Option<OperationReply> {
        match self {
            Self::WalWrite { reply, .. } => {
                // The length is never used, because the reply is an error.
                Some(OperationReply::Written(std::mem::replace(reply, no_reply()), 0))
            }
            Self::Journal {
                operation: JournalOperation::Unlink | JournalOperation::NoJournal,
                ..
            } => None,
            Self::Journal { reply, .. } => {
                Some(std::mem::replace(reply, OperationReply::Done(no_reply())))
            }
        }
    }
}

fn no_reply<T: 'static>() -> Reply<T> {
    Box::new(drop)
}

/// An operation on the rollback journal. The first three can end the journal: an unlink in SQLite's journal mode DELETE,
/// a truncation in TRUNCATE, and a write that zeroes the header in PERSIST.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JournalOperation {
    Unlink,
    Truncate(u64),
    Write {
        offset: u64,
        data: Vec<u8>,
    },
    /// A placeholder for the daemon's own transaction, which has no journal to end.
    NoJournal,
}

impl JournalOperation {
    /// Performs the operation on the journal file.
    pub fn perform(&self, storage: &Storage) -> Result<(), Errno> {
        match self {
            Self::Unlink => storage
                .store()
                .rollback_journal()
                .remove()
                .map_err(|error| storage.error_log().errno(&error)),
            Self::Truncate(len) => storage.set_len(FileKind::Journal, *len),
            Self::Write { offset, data } => storage.write_bytes(FileKind::Journal, *offset, data),
            Self::NoJournal => Ok(()),
        }
    }
}

/// The reply to a file operation. A write is answered with its length.
pub enum OperationReply {
    Done(Reply<()>),
    Written(Reply<u32>, u32),
}

impl OperationReply {
    /// Sends the reply.
    pub fn send(self, result: Result<(), Errno>) {
        match self {
            OperationReply::Done(reply) => reply(result),
            OperationReply::Written(reply, len) => reply(result.map(|()| len)),
        }
    }
}

/// How far the COMMIT of the open transaction has come. [`litefs_py_logic::gate::Phase`] says what that means for the
/// write lock.
#[derive(Default)]
pub enum CommitStage {
    /// The commit point has not come yet.
    #[default]
    Writing,
    /// The WAL has a *tail*: earlier commits that were allowed to be written before their verdict. This COMMIT waits until
    /// the log has decided them.
    BehindTail(Withheld),
    /// A task encodes a large transaction into a file, and owns the withheld operation meanwhile.
    Building,
    /// The transaction waits for its verdict. `preview` has the transaction number and the checksums that it leads to.
    Proposed { withheld: Withheld, preview: Preview },
    /// The previous daemon has proposed the transaction. Neither its verdict nor the kernel's repeated request has
    /// come.
    Inherited,
    /// The kernel has sent the withheld operation of an inherited proposal again, and the verdict has not come yet.
    Resent(Withheld),
    /// The log has decided an inherited proposal, and the kernel has not sent the operation again yet.
    Decided(Verdict),
    /// The application has its answer.
    Answered,
}

impl CommitStage {
    /// Whether the stage is one of the three of a COMMIT that the previous daemon has proposed.
    pub fn was_proposed_before_restart(&self) -> bool {
        matches!(self, Self::Inherited | Self::Resent(_) | Self::Decided(_))
    }

    /// The operation for whose answer the application waits.
    pub fn withheld(&mut self) -> Option<&mut Withheld> {
        match self {
            Self::Proposed { withheld, .. }
            | Self::Resent(withheld)
            | Self::BehindTail(withheld) => Some(withheld),
            _ => None,
        }
    }

    /// Ends the stage `BehindTail`, and returns its operation. In any other stage, it changes nothing and returns
    /// `None`.
    pub fn take_behind_tail(&mut self) -> Option<Withheld> {
        match std::mem::replace(self, Self::Answered) {
            Self::BehindTail(withheld) => Some(withheld),
            other => {
                *self = other;
                None
            }
        }
    }

    /// Ends the stage `Proposed`, because the application is about to get its answer. In any other stage, it changes
    /// nothing and returns `None`.
    pub fn take_proposed(&mut self) -> Option<(Withheld, Preview)> {
        match std::mem::replace(self, Self::Answered) {
            Self::Proposed { withheld, preview } => Some((withheld, preview)),
            other => {
                *self = other;
                None
            }
        }
    }
}
