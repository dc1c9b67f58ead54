//! One hold of the write lock, from the answer that granted it to its release.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::request::{HEIR, Handle, LockOwner, LockRequest, Owner};
use litefs_py_base::ports::LockFile;

/// The phase of the transaction under a hold. Rule 20: a hold has at most one transaction at a time, so the log always
/// knows its base.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Phase {
    Writing,
    /// The operation that completes it is withheld until the log decides.
    Committing,
    /// The transaction is the entry of this index. Its writer makes it visible, or the daemon if the writer has gone.
    Committed {
        index: u64,
    },
    /// Nothing of it will be accepted: its writes are answered EIO, so that it cannot overwrite another node's commit
    /// (Rule 1).
    Doomed,
    /// Its COMMIT was answered EIO, and the log has not decided yet.
    OutcomeOpen,
    /// The operation that completes it has returned, and the log has not decided yet.
    Pending,
    /// It is pending, and its writer waits for the verdict in a sync, before it makes the transaction visible.
    Syncing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Hold {
    pub owner: LockOwner,
    pub handle: Handle,
    pub pid: u32,
    /// When the lock was granted, since the node's start.
    pub since: Duration,
    /// The file whose lock it is: the wal-index, or the database with a rollback journal.
    pub file: LockFile,
    pub phase: Phase,
}

impl Hold {
    pub(super) fn of(request: LockRequest, since: Duration) -> Self {
        Self {
            owner: LockOwner::App(request.owner),
            handle: request.handle,
            pid: request.pid,
            since,
            file: request.file,
            phase: Phase::Writing,
        }
    }

    /// A hold of the daemon, for a change that no application makes.
    pub(super) fn of_daemon(pid: u32, since: Duration) -> Self {
        let handle = Handle(0);
        let file = LockFile::Database;
        Self { owner: HEIR, handle, pid, since, file, phase: Phase::Writing }
    }

    /// Whether its transaction ends with a rollback journal.
    pub fn has_journal(&self) -> bool {
        self.file == LockFile::Database
    }

    /// The application that has the lock. It is `None` if the daemon holds the lock, as it does when the application
    /// has gone.
    pub fn application(&self) -> Option<Owner> {
        match self.owner {
            LockOwner::App(owner) => Some(owner),
            LockOwner::Daemon(_) => None,
        }
    }

    /// Whether the owner may write. That includes the time after a commit, in which its writes are checked separately.
    pub fn may_write(&self) -> bool {
        self.phase == Phase::Writing || self.has_committed()
    }

    /// Whether the writer was told that its transaction is committed.
    pub fn has_committed(&self) -> bool {
        matches!(self.phase, Phase::Committed { .. } | Phase::Pending)
    }

    /// Whether its transaction is the end of the WAL's tail.
    pub fn has_pending_commit(&self) -> bool {
        matches!(self.phase, Phase::Pending | Phase::Syncing)
    }

    /// Whether the daemon keeps the lock when its owner goes: the transaction may still be committed.
    pub fn is_undecided(&self) -> bool {
        matches!(self.phase, Phase::Committing | Phase::OutcomeOpen | Phase::Syncing)
    }
}
