//! What the write-behind queue of an application ([`super::PendingChanges`]) needs from the rest of its node.
//!
//! The queue sends an application's changes to the Raft log after its calls have returned. Say that the application
//! stores an upload, and then commits to `app.db` and `jobs.db`. The queue sends one log entry, a *bundle*, with:
//!
//! - a transaction for each of the two databases ([`BundlePart`]), and
//! - a *batch* of *records*, the small descriptions of how the upload's file was created and written.
//!
//! Records pass through the log twice. After their batch, a transaction *folds* them into the *tree*, the internal
//! database of directories and files. They are *uncommitted* until the log has accepted either of the two.
//!
//! A queue belongs to one *epoch*, a period in which this node has the right (the *grant*) to run the application. It
//! uses three things:
//!
//! - [`PendingDatabase`] is a database with commits that the log has not accepted yet, which are called *pending*.
//! - [`RecordStore`] has the records.
//! - [`NodeContext`] is the part of the node that all queues share.

use std::sync::{Arc, OnceLock, Weak};

use futures::future::BoxFuture;
use tokio::runtime::Handle as Runtime;
use tokio::sync::watch;
use tokio::time::Instant;

use super::draft_writes::DraftSource;
use crate::consensus::propose::Proposer;
use crate::settings::LiveSettings;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, TransactionId};
use litefs_py_logic::cluster::applications::Applications;
use litefs_py_logic::cluster::{Batch, Commit, Payload};
use litefs_py_logic::pending::{Frames, UncommittedRecords};
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::Preview;

/// The transaction that one database has in a bundle.
pub struct BundlePart {
    pub database: DatabaseName,
    /// Tells this database from earlier and later ones of the same name.
    pub incarnation: Incarnation,
    /// The changed pages, as an LTX file.
    pub payload: Payload,
    /// What the transaction does to the database's position and checksums.
    pub change: Preview,
    /// The end of the transaction's frames in the WAL.
    pub tip: WalTip,
}

impl BundlePart {
    /// The transaction as the log's command has it.
    pub fn to_commit(&self, id: TransactionId) -> Commit {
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
    /// Encodes these frames of the WAL as one transaction. Returns `None` if the database is gone. It blocks the thread.
    fn build_part(&self, frames: &Frames) -> Option<BundlePart>;

    /// Stores the bundle's id before the log can accept it, so that a restarted daemon can ask what became of the
    /// bundle. `tip` is the end of this database's frames in it.
    fn note_sent(&self, id: TransactionId, tip: WalTip);

    /// Reports that the log has accepted the part as `entry`.
    fn accept(self: Arc<Self>, part: &BundlePart, entry: EntryId);

    /// Reports that none of the database's pending commits will be committed.
    fn refuse(self: Arc<Self>);

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    fn sync_to_disk(&self);
}

/// The largest batch that is sent alone, or with a waiting COMMIT. Those senders check it, and have larger records folded
/// at once. The batch of a bundle has no limit.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;

/// A batch of records that is being *announced*: the other nodes are told which files it changes, so that their readers
/// wait for the batch and see no old content.
pub struct AnnouncedBatch {
    pub batch: Batch,
    /// This future ends when the other nodes know. They are told even if it is dropped.
    pub announced: BoxFuture<'static, ()>,
}

/// The records that this node has made, which the crate `files` keeps.
pub trait RecordStore: Send + Sync {
    /// The uncommitted records of each epoch, with the directory of its application. It must not wait for long, because
    /// the caller holds locks that every COMMIT takes.
    fn uncommitted(&self) -> Vec<(String, UncommittedRecords)>;

    /// Makes a batch of all uncommitted records of this epoch, and announces it. Returns `None` if there are none. Like
    /// [`Self::uncommitted`], it must not wait for long.
    fn announce_batch(&self, epoch: u64) -> Option<AnnouncedBatch>;

    /// Writes all records into the tree, in one transaction. The content of records whose epoch has ended goes to
    /// `lost+found` instead. The future says whether the transaction has succeeded.
    fn fold_into_tree(self: Arc<Self>) -> BoxFuture<'static, bool>;

    /// Syncs the records to this node's disk, so that they survive a power loss. It blocks the thread.
    fn sync_to_disk(&self);
}

/// The parts of the node that the queues of all applications use.
pub struct NodeContext {
    pub proposer: Arc<Proposer>,
    pub runtime: Runtime,
    pub settings: LiveSettings,
    /// The origin of the queues' clock.
    pub started: Instant,
    /// The last log entry that this node has applied.
    pub applied: watch::Receiver<EntryId>,
    /// The applications with their grants.
    pub applications: watch::Receiver<Arc<Applications>>,
    /// The records that this node has made, which a COMMIT must not overtake.
    pub record_store: OnceLock<Weak<dyn RecordStore>>,
    /// The *drafts*: what has been written to open files, and only this node has so far. The application's response to
    /// a client must not overtake those writes.
    pub draft_source: OnceLock<Weak<dyn DraftSource>>,
}

impl NodeContext {
    /// The record store. It is `None` before that is set at the start, and after it is dropped at the end.
    pub fn record_store(&self) -> Option<Arc<dyn RecordStore>> {
        self.record_store.get().and_then(Weak::upgrade)
    }

    pub fn draft_source(&self) -> Option<Arc<dyn DraftSource>> {
        self.draft_source.get().and_then(Weak::upgrade)
    }

    /// The directory of the application that has the grant of this epoch.
    pub fn directory_of(&self, epoch: u64) -> Option<String> {
        let applications = self.applications.borrow();
        applications.in_epoch(epoch).map(|application| application.options.directory.clone())
    }

    /// Whether the applied log has a grant of this epoch.
    pub fn is_granted(&self, epoch: u64) -> bool {
        self.applications.borrow().in_epoch(epoch).is_some()
    }

    /// Whether the epoch is over. An epoch's number is the index of the log entry that granted it. So a missing grant
    /// means that the epoch has ended only if this node has applied that entry, and otherwise that the grant is still
    /// to come.
    pub fn has_ended(&self, epoch: u64) -> bool {
        let applied = self.applied.borrow().index;
        applied >= epoch && !self.is_granted(epoch)
    }
}
