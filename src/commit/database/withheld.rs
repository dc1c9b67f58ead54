//! The operation that ends a transaction, which waits for the verdict.

use super::storage::Storage;
use crate::file_api::{Errno, FileKind, Reply};
use litefs_py_logic::capture::{JournalCommit, WalTransaction};

/// The operation that completes a transaction. It is not performed before the verdict (invisible-until-committed).
pub enum Withheld {
    /// The write to the WAL that completes the commit frame.
    WalWrite { offset: u64, data: Vec<u8>, transaction: WalTransaction, reply: Reply<u32> },
    /// The end of the rollback journal.
    Journal { end: JournalEnd, commit: JournalCommit, answer: JournalAnswer },
}

impl Withheld {
    /// Takes the answer out, if SQLite repeats the operation after `EINTR`. It does so for a write and a truncation
    /// (`seekAndWriteFd` and `robust_ftruncate`, `os_unix.c`), but not for an unlink.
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
    pub fn give(self, result: Result<(), Errno>) {
        match self {
            JournalAnswer::Done(reply) => reply(result),
            JournalAnswer::Written(reply, len) => reply(result.map(|()| len)),
        }
    }
}
