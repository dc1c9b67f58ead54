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
//! Inherited -> Resent or Decided -> Answered, or Proposed if the previous daemon's proposal was abandoned
//! ```

use super::storage::Storage;
use crate::file_api::{Errno, FileKind, Reply};
use litefs_py_logic::capture::{JournalCommit, WalTransaction};

/// The operation that completes a transaction, with the reply for which the application waits.
pub enum Withheld {
    /// The write to the WAL that completes the commit frame.
    WalWrite { offset: u64, data: Vec<u8>, transaction: WalTransaction, reply: Reply<u32> },
    /// The end of the rollback journal.
    Journal { end: JournalEnd, commit: JournalCommit, answer: JournalAnswer },
}

impl Withheld {
    /// Takes the reply out so that it can be answered with `EINTR`, if SQLite then repeats the operation. It does so for
    /// a write and a truncation (`seekAndWriteFd` and `robust_ftruncate`, `os_unix.c`), but not for an unlink.
    pub fn take_repeatable_answer(&mut self) -> Option<JournalAnswer> {
        match self {
            Self::WalWrite { reply, .. } => {
                Some(JournalAnswer::Written(std::mem::replace(reply, Box::new(drop)), 0))
            }
            Self::Journal { end: JournalEnd::Unlink | JournalEnd::None, .. } => None,
            Self::Journal { answer, .. } => {
                Some(std::mem::replace(answer, JournalAnswer::Done(Box::new(drop))))
            }
        }
    }
}

/// How a rollback journal ends in SQLite's journal modes DELETE, TRUNCATE and PERSIST.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JournalEnd {
    Unlink,
    Truncate(u64),
    Zero {
        offset: u64,
        data: Vec<u8>,
    },
    /// The daemon changes the database itself, without a journal.
    None,
}

impl JournalEnd {
    /// Performs the operation on the journal file.
    pub fn perform(&self, storage: &Storage) -> Result<(), Errno> {
        match self {
            Self::Unlink => storage
                .store()
                .rollback_journal()
                .remove()
                .map_err(|error| storage.log().errno(&error)),
            Self::Truncate(len) => storage.set_len(FileKind::Journal, *len),
            Self::Zero { offset, data } => storage.write_bytes(FileKind::Journal, *offset, data),
            Self::None => Ok(()),
        }
    }
}

/// The reply to an operation on the journal. A write is answered with its length.
pub enum JournalAnswer {
    Done(Reply<()>),
    Written(Reply<u32>, u32),
}

impl JournalAnswer {
    /// Sends the reply.
    pub fn give(self, result: Result<(), Errno>) {
        match self {
            JournalAnswer::Done(reply) => reply(result),
            JournalAnswer::Written(reply, len) => reply(result.map(|()| len)),
        }
    }
}
