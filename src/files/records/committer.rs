//! Lets calls wait until a quorum has this node's records, and gives those records to the queue that sends them.
//!
//! Each application has one queue in the crate `commit`, for its records and its pending commits. That queue decides when they
//! are sent, retries them, and syncs them to this node's disk while no quorum answers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::own::Uncommitted;
use super::own_record::Writer;
use crate::error::{FileError, Result};
use crate::queue::CommitQueue;
use crate::tree::{Tree, VERDICT_TIMEOUT};
use litefs_py_commit::{AnnouncedBatch, RecordStore};
use litefs_py_logic::pending::UncommittedRecords;

/// The link between the records of this node and the queues of their applications.
pub struct Committer {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    /// The generation of the records when a queue last had them synced, so that a long outage does not wear the disk.
    synced_generation: Mutex<Option<u64>>,
}

fn lost_error() -> FileError {
    let why = "the application has moved to another node before its changes were replicated; see lost+found";
    FileError::refused(libc::EIO, why)
}

impl Committer {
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

    /// Sends the records that a reboot has stranded, once their epoch has ended. The log then refuses them, and they are set
    /// aside. Call it periodically.
    pub fn send_stranded(&self) {
        let pending = self.tree.databases.cluster().pending();
        if self.tree.own_records.release_stranded(|epoch| pending.has_ended(epoch)) {
            self.send_inherited();
        }
    }

    /// Rule 34: the records cannot be committed now, so they have to survive a power loss.
    pub fn keep(&self) -> io::Result<()> {
        self.tree.own_records.sync().inspect_err(|error| {
            tracing::warn!(%error, "changes of files that only this node has cannot be synced to its disk");
        })
    }

    /// Makes sure that the records of this writer are sent in time, although no call waits for them.
    pub fn commit_soon(&self, writer: &Writer) {
        self.tree.databases.cluster().pending().send_records_soon(writer.epoch);
    }

    pub fn uncommitted(&self) -> Vec<Uncommitted> {
        let cluster = self.tree.databases.cluster();
        self.tree.own_records.after(|directory| cluster.logged_number(directory))
    }

    pub fn uncommitted_of(&self, writer: &Writer) -> Option<Uncommitted> {
        self.uncommitted().into_iter().find(|it| it.writer == *writer)
    }

    /// For how long the oldest change has waited whose call may have returned.
    pub fn age(&self) -> Option<Duration> {
        self.uncommitted().iter().filter_map(Uncommitted::age).max()
    }

    /// Returns when a quorum has the records of this writer up to this number. After an error, it still may get them.
    pub async fn commit_up_to(&self, writer: &Writer, number: i64) -> Result<()> {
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
        // The queue has failed to fold them. An attempt of its own tells the caller why, such as a full disk.
        self.queue.fold().await
    }

    /// Returns when all records so far are committed or lost.
    pub async fn commit_all(&self) -> Result<()> {
        let all: Vec<_> = self.uncommitted().iter().map(Uncommitted::summary).collect();
        self.commit(&all).await
    }

    /// Rule 134: returns when a quorum has all changes that came before a sync of this path, so that what is synced does
    /// not outlive another process's earlier change.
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
