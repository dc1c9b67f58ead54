//! What the write-behind queue of an application ([`super::PendingChanges`]) needs from the rest of its node.
//!
//! The queue sends an application's changes to the Raft log after its calls have returned. One log entry, a *bundle*, has a
//! transaction for each database and a *batch* of *records*, which describe changes of ordinary files. A queue belongs to one
//! *epoch*, a period in which this node has the right (the *grant*) to run the application.
//!
//! - [`PendingDatabase`] is a database with commits that the log has not accepted yet, which are called *pending*.
//! - [`RecordStore`] has the records.
//! - [`Surroundings`] is the part of the node that all queues share.

use std::sync::Arc;

use litefs_py_base::{DatabaseName, EntryId, Incarnation, TransactionId};
use litefs_py_logic::cluster::{Commit, Payload};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::Preview;

/// The transaction that one database has in a bundle.
pub struct Part {
    pub database: DatabaseName,
    /// Which life of the database's name this is.
    pub incarnation: Incarnation,
    /// The changed pages, as an LTX file.
    pub payload: Payload,
    /// What the transaction does to the database's position and checksums.
    pub change: Preview,
    /// The end of the transaction's frames in the WAL.
    pub tip: WalTip,
}

impl Part {
    /// The transaction as the log's command has it.
    pub fn commit(&self, id: TransactionId) -> Commit {
        Commit {
            id,
            database: self.database.clone(),
            incarnation: Some(self.incarnation),
            base: self.change.base,
            new: self.change.position,
            page_size: self.change.page_size,
            pages: self.change.pages,
            payload: self.payload.clone(),
        }
    }
}

/// A database with pending commits, as its queue sees it.
///
/// No method is called with the queue's lock held, because a database takes that lock under its own mutex.
pub trait PendingDatabase: Send + Sync {
    /// Encodes the frames as one transaction. Returns `None` if the database is gone. It blocks the thread.
    fn part_of(&self, frames: &Frames) -> Option<Part>;

    /// Records the bundle's id before it can be committed, so that the next daemon can ask the log what became of it.
    fn note_sent(&self, id: TransactionId, tip: WalTip);

    /// Reports that the log has accepted the part as `entry`.
    fn accept(self: Arc<Self>, part: &Part, entry: EntryId);

    /// Reports that none of the database's pending commits will be committed.
    fn refuse(self: Arc<Self>);

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    fn sync_to_disk(&self);
}
