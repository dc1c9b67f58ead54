//! What the queue of an application needs of the crate `files`, which makes and stores the records of changed files.

use std::sync::Arc;

use futures::future::BoxFuture;

use litefs_py_logic::cluster::Batch;
use litefs_py_logic::pending::UncommittedRecords;

/// Records of more bytes than this are not sent as a batch, but folded at once ([`RecordStore::fold`]), so that their content
/// passes through the log only once.
pub(super) const BATCH_BYTES_MAX: usize = 256 << 10;

/// A batch of records, of which the other nodes are being told so that their readers wait for it.
pub struct AnnouncedBatch {
    pub batch: Batch,
    /// This future ends when the other nodes know. They are told even if it is dropped.
    pub announced: BoxFuture<'static, ()>,
}

/// The records that this node has made, which the crate `files` keeps. The first two methods are called with locks that every
/// COMMIT takes, so they must not wait for long.
pub trait RecordStore: Send + Sync {
    /// The uncommitted records of each epoch, with the directory of its application.
    fn uncommitted(&self) -> Vec<(String, UncommittedRecords)>;

    /// Makes a batch of all uncommitted records of this epoch, and announces it. Returns `None` if there are none.
    fn announce_batch(&self, epoch: u64) -> Option<AnnouncedBatch>;

    /// Commits all records in a transaction of the internal database of directories and files, which sets those of ended
    /// epochs aside. The future says whether that has succeeded.
    fn fold(self: Arc<Self>) -> BoxFuture<'static, bool>;

    /// Syncs the records to this node's disk, so that they survive a power loss. It blocks the thread.
    // RENAME keep -> sync_to_disk
    fn keep(&self);
}
