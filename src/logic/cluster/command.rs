//! The Raft log entries that change databases and files, and the state machine's verdicts on them.
//!
//! The node on which an application commits proposes a [`Command`]. Every node applies it with
//! [`super::State::apply_command`], which gives the same [`Verdict`] everywhere: accepted, or refused.
//!
//! - A *position* is a database's transaction number (TXID) and checksum. An *incarnation* is one life of a database
//!   name, from its creation to its deletion.
//! - The *tree* is the internal database that stores directories and ordinary files. A *record* describes one change of
//!   such a file before the tree has it, and records travel in a [`Batch`].
//! - A *grant* lets one node alone run an application and write its directory. Its number is the *epoch*.
//!
//! The order of the variants and fields is part of the format of the log.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Batch;
use litefs_py_base::{DatabaseName, Incarnation, Position, TransactionId};

/// The changed pages of a transaction, as a file in the LTX format.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Payload {
    /// A small file is stored inside the entry.
    Inline(Bytes),
    /// A large file is copied to every voter before it is proposed, and the entry names it by its SHA-256. It is kept
    /// as long as the entry is, so that a node that catches up finds the pages.
    Staged { sha256: [u8; 32], len: u64 },
}

/// A transaction that is proposed as the next one of its database.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Commit {
    pub id: TransactionId,
    pub database: DatabaseName,
    /// The incarnation in which it was made, or `None` if it creates the database.
    pub incarnation: Option<Incarnation>,
    /// The position on which the transaction was made. It is refused if the database is at another one.
    pub base: Position,
    /// The position of the database after the transaction.
    pub new: Position,
    /// The page size in bytes.
    pub page_size: u32,
    /// The size of the database afterwards, in pages.
    pub pages: u32,
    pub payload: Payload,
}

/// A log entry that proposes a change of databases or files. Its id stays the same if it is proposed again.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command {
    /// Adds a transaction to a database, or creates the database with its first one.
    Commit(Commit),
    /// Ends an incarnation: the database is deleted on every node.
    Delete { id: TransactionId, database: DatabaseName, incarnation: Incarnation },
    /// Forces a verdict on a transaction whose proposer has timed out. Unless the transaction is in the log before this
    /// entry, it is refused from here on, so it cannot be committed after its writer was told that it failed.
    Abandon { id: TransactionId },
    /// Like `Delete`, but refused unless the database is at `base`. A rename copies the database and then deletes it in
    /// this way, so that it cannot drop a transaction that the copy lacks.
    DeleteAt { id: TransactionId, database: DatabaseName, incarnation: Incarnation, base: Position },
    /// Proposes changes of files. This command and the next two are used only once the tree's schema has version 3.
    Records { id: TransactionId, batch: Batch },
    /// Proposes a transaction and the changes of files that its application made before it. They are accepted or
    /// refused together, so that no row survives that refers to a lost file.
    RecordsAndCommit { batch: Batch, commit: Commit },
    /// Says that the records of all entries up to `index` have been written into the tree, so the state can drop them.
    Folded { id: TransactionId, index: u64 },
    /// Proposes the commits that an application has made without waiting for the log (*write-behind*), as one
    /// transaction for each of their databases, and its changes of files up to the same moment. They are accepted or
    /// refused together.
    Bundle {
        id: TransactionId,
        /// The epoch in which the changes were made.
        epoch: u64,
        batch: Option<Batch>,
        /// The transactions, sorted by the names of their databases.
        commits: Vec<Commit>,
    },
}

impl Command {
    /// Returns the id of the transaction that this command decides.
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

    /// Returns the transactions of databases that the command proposes.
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

    /// Returns the transaction of a `Commit` or a `RecordsAndCommit`. Unlike those of a bundle, it can have a staged
    /// payload or create a database.
    #[must_use]
    pub fn single_commit(&self) -> Option<&Commit> {
        match self {
            Command::Commit(commit) | Command::RecordsAndCommit { commit, .. } => Some(commit),
            _ => None,
        }
    }

    /// Returns the changes of files that the command proposes.
    #[must_use]
    pub fn batch(&self) -> Option<&Batch> {
        match self {
            Command::Records { batch, .. } | Command::RecordsAndCommit { batch, .. } => Some(batch),
            Command::Bundle { batch, .. } => batch.as_ref(),
            _ => None,
        }
    }

    /// Returns the databases that the command changes or deletes.
    pub fn databases(&self) -> impl Iterator<Item = &DatabaseName> {
        let deleted = match self {
            Command::Delete { database, .. } | Command::DeleteAt { database, .. } => Some(database),
            _ => None,
        };
        self.commits().iter().map(|commit| &commit.database).chain(deleted)
    }
}

/// The outcome of a transaction. The state holds the latest verdicts of every node, also in snapshots, so that a
/// repeated proposal is not applied twice.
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
    /// The cluster replicates its databases with LiteFS, which does not use these commands.
    #[error("the cluster does not have the embedded engine")]
    Engine,
}
