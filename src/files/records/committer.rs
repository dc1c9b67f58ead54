//! Lets calls wait until a quorum has this node's records, and gives those records to the queue that sends them.
//!
//! A *record* describes one change of the files in the directory of an application that this node runs. The node shows
//! it at once, and it reaches the Raft log later, in a *batch*. If the node's right to run the application (its
//! *epoch*) ends before that, the record is *lost*, and its content goes to `lost+found`. *Folding* moves records into
//! the stored *tree*, the replicated SQLite database of all ordinary files.
//!
//! Each application has one queue in the crate `commit`, for its records and its *pending commits* (the transactions of
//! its databases that have returned before a quorum had them). That queue decides when they are sent, retries them, and
//! syncs them to this node's disk while no quorum answers. It reaches the records through [`RecordStore`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::own::Uncommitted;
use super::record::SoleWriter;
use crate::error::{FileError, Result};
use crate::queue::CommitQueue;
use crate::tree::{Tree, VERDICT_TIMEOUT};
use litefs_py_commit::{AnnouncedBatch, RecordStore};
use litefs_py_logic::pending::UncommittedRecords;

/// The link between the records of this node and the queues of their applications.
pub struct Committer {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    /// The generation (a counter of new records) at the last sync for a queue. Unchanged records are not synced again,
    /// so that a long outage does not wear the disk.
    synced_generation: Mutex<Option<u64>>,
}

fn lost_error() -> FileError {
    let why = "the application has moved to another node before its changes were replicated; see lost+found";
    FileError::refused(libc::EIO, why)
}

impl Committer {
    /// Also registers the committer with the applications' queues, which keep a weak reference.
    pub fn new(tree: &Arc<Tree>, queue: &Arc<CommitQueue>) -> Arc<Self> {
        let committer = Arc::new(Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            synced_generation: Mutex::default(),
        });
        tree.databases.cluster().find_records_in(Arc::downgrade(&committer) as _);
        committer
    }

    /// Sends the records that the previous daemon has left.
    pub fn send_inherited(&self) {
        for records in self.uncommitted() {
            self.commit_soon(&records.writer);
        }
    }

    /// Sends the *stranded* records once their epoch has ended. These followed a pending commit that a reboot has
    /// destroyed, and must not take effect. The log then refuses them, and they are lost. Call it periodically.
    pub fn send_stranded(&self) {
        let pending = self.tree.databases.cluster().pending();
        if self.tree.own_records.release_stranded(|epoch| pending.has_ended(epoch)) {
            self.send_inherited();
        }
    }

    /// Syncs the records to this node's disk, so that they survive a power loss while they cannot be committed.
    pub fn keep(&self) -> io::Result<()> {
        self.tree.own_records.sync().inspect_err(|error| {
            tracing::warn!(%error, "changes of files that only this node has cannot be synced to its disk");
        })
    }

    /// Makes sure that the records of this writer are sent in time, although no call waits for them.
    pub fn commit_soon(&self, writer: &SoleWriter) {
        self.tree.databases.cluster().pending().send_records_soon(writer.epoch);
    }

    /// Returns this node's records that the Raft log does not have, grouped by directory and epoch.
    pub fn uncommitted(&self) -> Vec<Uncommitted> {
        let cluster = self.tree.databases.cluster();
        self.tree.own_records.after(|directory| cluster.logged_number(directory))
    }

    pub fn uncommitted_of(&self, writer: &SoleWriter) -> Option<Uncommitted> {
        self.uncommitted().into_iter().find(|it| it.writer == *writer)
    }

    /// Returns the age of the oldest uncommitted record whose call may have returned, or `None` if there is none.
    pub fn age(&self) -> Option<Duration> {
        self.uncommitted().iter().filter_map(Uncommitted::age).max()
    }

    /// Waits until a quorum has the records of this writer up to this number. It fails with EIO if they are lost. After
    /// any other error, they may still be committed.
    pub async fn commit_up_to(&self, writer: &SoleWriter, number: i64) -> Result<()> {
        if let Some(own) = self.uncommitted_of(writer)
            && own.records.first().is_some_and(|first| first.number <= number)
        {
            self.commit(&[UncommittedRecords { last_number: number, ..own.summary() }]).await?;
        }
        if self.tree.own_records.has_lost(writer, number) { Err(lost_error()) } else { Ok(()) }
    }

    /// Returns when each of these records is committed or lost.
    async fn commit(&self, records: &[UncommittedRecords]) -> Result<()> {
        if self.tree.databases.cluster().commit_records(records).await? {
            return Ok(());
        }
        // The application's queue has failed to fold them. Another attempt gets the cause for the caller, such as a
        // full disk.
        self.queue.fold().await
    }

    /// Returns when all records so far are committed or lost.
    pub async fn commit_all(&self) -> Result<()> {
        let all: Vec<_> = self.uncommitted().iter().map(Uncommitted::summary).collect();
        self.commit(&all).await
    }

    /// Waits until a quorum has all records and pending commits that came before a sync of this path, so that what is
    /// synced does not outlive another process's earlier change. It fails if some were lost, and the application has
    /// moved to another node.
    pub async fn commit_before(&self, path: &[u8]) -> Result<()> {
        let cluster = self.tree.databases.cluster();
        self.commit(&cluster.pending().records_before(path)).await?;
        let is_committed = cluster.commit_pending(path, VERDICT_TIMEOUT).await?;
        let has_loss = !is_committed || self.tree.own_records.has_loss_at(path);
        if has_loss && self.tree.check_grant(path).is_err() {
            return Err(lost_error());
        }
        Ok(())
    }
}

impl RecordStore for Committer {
    fn uncommitted(&self) -> Vec<(String, UncommittedRecords)> {
        let all = Committer::uncommitted(self);
        all.iter().map(|own| (own.writer.directory.clone(), own.summary())).collect()
    }

    fn announce_batch(&self, epoch: u64) -> Option<AnnouncedBatch> {
        let own = Committer::uncommitted(self).into_iter().find(|it| it.writer.epoch == epoch)?;
        let batch = own.batch();
        let announced = self.tree.databases.announced_changes().announce_batch(&batch, own.keys());
        Some(AnnouncedBatch { batch, announced: Box::pin(announced) })
    }

    fn fold(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async move { self.queue.fold().await.is_ok() })
    }

    fn keep(&self) {
        let mut synced = self.synced_generation.lock();
        let generation = Some(self.tree.own_records.generation());
        // A failure is logged, and the next call tries again.
        if *synced != generation && Committer::keep(self).is_ok() {
            *synced = generation;
        }
    }
}
