//! What the pending changes of an application ask of each of its databases.

use std::sync::Arc;

use litefs_py_base::{DatabaseName, EntryId, Incarnation, TransactionId};
use litefs_py_logic::cluster::{Commit, Payload};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::Preview;

/// The transaction that one database has in a bundle.
pub struct Part {
    pub database: DatabaseName,
    pub incarnation: Incarnation,
    pub payload: Payload,
    pub change: Preview,
    pub tip: WalTip,
}

impl Part {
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

/// No method is called with the lock of the pending changes, because a database takes that under its own mutex.
pub trait PendingDatabase: Send + Sync {
    /// Encodes the frames. Returns `None` if the database is gone. Blocks.
    fn part_of(&self, frames: &Frames) -> Option<Part>;

    /// Rule 206: records the id before it can be committed, so that the next daemon can ask for its verdict.
    fn note_sent(&self, id: TransactionId, tip: WalTip);

    fn accept(self: Arc<Self>, part: &Part, entry: EntryId);

    /// None of its pending commits will be committed.
    fn refuse(self: Arc<Self>);

    /// Makes the pending commits survive a power loss. Blocks.
    fn keep(&self);
}
