//! The commands in Raft entries, and the answers of the state machine.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Batch;
use litefs_py_base::{DatabaseName, Incarnation, Position, TransactionId};

/// The LTX file with the changed pages of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Payload {
    /// A small file is stored inside the entry.
    Inline(Bytes),
    /// A large file is staged on every voter, and named by its SHA-256. It stays as long as the entry does, so that a
    /// node that catches up finds the pages (Rule 19).
    Staged { sha256: [u8; 32], len: u64 },
}

/// A transaction that is proposed as the next one of its database.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Commit {
    pub id: TransactionId,
    pub database: DatabaseName,
    /// The incarnation in which it was made, or `None` if it creates the database.
    pub incarnation: Option<Incarnation>,
    /// The position on which it was made. It is refused if the database is at another position (one-history).
    pub base: Position,
    /// The position it leads to.
    pub new: Position,
    /// In bytes.
    pub page_size: u32,
    /// The size of the database afterwards, in pages.
    pub pages: u32,
    pub payload: Payload,
}

/// The data of a Raft entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    Commit(Commit),
    /// Ends an incarnation: the database is deleted on every node.
    Delete {
        id: TransactionId,
        database: DatabaseName,
        incarnation: Incarnation,
    },
    /// Settles a transaction whose proposer has timed out. Unless the transaction is in the log before this entry, it
    /// is refused from here on, so it cannot be committed after its writer was told that it failed (Rule 6).
    Abandon {
        id: TransactionId,
    },
    /// Like `Delete`, and refused unless the database is at `base`.
    DeleteAt {
        id: TransactionId,
        database: DatabaseName,
        incarnation: Incarnation,
        base: Position,
    },
    /// Changes of files. This command and the next two are proposed only when the tree has format 3.
    Records {
        id: TransactionId,
        batch: Batch,
    },
    /// Rule 134: a transaction and the changes of files before it, which are accepted or refused together, so that no
    /// row survives without its file.
    RecordsAndCommit {
        batch: Batch,
        commit: Commit,
    },
    /// The tree has all records of the entries up to this one, so the state drops them.
    Folded {
        id: TransactionId,
        index: u64,
    },
    /// Rule 201: the pending commits of an application, with one transaction for each of their databases, and its
    /// changes of files up to the same moment. They are accepted or refused together.
    Bundle {
        id: TransactionId,
        /// The epoch in which they were made.
        epoch: u64,
        batch: Option<Batch>,
        /// They are sorted by their databases.
        commits: Vec<Commit>,
    },
}

impl Command {
    /// The transaction that this command decides.
    #[must_use]
    pub fn id(&self) -> TransactionId {
        match self {
            Command::Commit(commit) | Command::RecordsAndCommit { commit, .. } => commit.id,
            Command::Delete { id, .. }
            | Command::DeleteAt { id, .. }
            | Command::Abandon { id }
            | Command::Records { id, .. }
            | Command::Folded { id, .. }
            | Command::Bundle { id, .. } => *id,
        }
    }

    /// The pages that it proposes.
    #[must_use]
    pub fn commits(&self) -> &[Commit] {
        match self {
            Command::Commit(commit) | Command::RecordsAndCommit { commit, .. } => {
                std::slice::from_ref(commit)
            }
            Command::Bundle { commits, .. } => commits,
            _ => &[],
        }
    }

    /// The transaction of a command that has a single one. Only that can be staged, or create a database.
    #[must_use]
    pub fn commit(&self) -> Option<&Commit> {
        self.commits().first().filter(|_| !matches!(self, Command::Bundle { .. }))
    }

    /// The changes of files that it proposes.
    #[must_use]
    pub fn batch(&self) -> Option<&Batch> {
        match self {
            Command::Records { batch, .. } | Command::RecordsAndCommit { batch, .. } => Some(batch),
            Command::Bundle { batch, .. } => batch.as_ref(),
            _ => None,
        }
    }

    /// The databases that it changes.
    pub fn databases(&self) -> impl Iterator<Item = &DatabaseName> {
        let deleted = match self {
            Command::Delete { database, .. } | Command::DeleteAt { database, .. } => Some(database),
            _ => None,
        };
        self.commits().iter().map(|commit| &commit.database).chain(deleted)
    }
}

/// The outcome of a transaction. The state holds the latest verdicts of every node, also in snapshots, so that a
/// repeated proposal is not applied twice (Rule 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Verdict {
    /// The entry at `index` made the transaction part of this incarnation's history.
    Accepted { incarnation: Incarnation, index: u64 },
    /// The transaction is not part of the history, and never will be.
    Refused(Refusal),
}

/// Why a transaction was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    #[error("the database has changed since the transaction began")]
    Base,
    #[error("the database was deleted or recreated since the transaction began")]
    Incarnation,
    #[error("the database exists already")]
    Exists,
    #[error("its proposer abandoned it before it reached the log")]
    Abandoned,
    #[error(
        "it is too old: the cluster no longer remembers the outcome of its node's transactions from that time"
    )]
    Forgotten,
    #[error("its page size differs from the database's")]
    PageSize,
    #[error(
        "it contradicts itself: its TXID does not follow its base, or its page size or its number \
         of pages is impossible for an SQLite database"
    )]
    Invalid,
    #[error("its directory belongs to an application that this node does not run now")]
    Grant,
    #[error("the cluster does not have the embedded engine")]
    Engine,
}
