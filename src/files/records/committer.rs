//! Lets calls wait until a quorum has this node's records, and gives those records to the code that sends them.
//!
//! An *application* is a service that the cluster runs on one node at a time, for a period called an *epoch*. No other
//! node can write its directory then. So its node describes each change of the files there as a small *record*, and
//! shows it to local programs at once. A record then ends in one of two ways:
//!
//! - It is *committed*: it reaches the Raft log, in a *batch* of records or within a transaction of the *tree*, the
//!   replicated SQLite database of all ordinary files. Storing records in the tree is called *folding* them.
//! - It is *lost*, because its epoch has ended first. The next fold stores its content in `lost+found`.
//!
//! The sending is not done here. Each application has a *send queue* in the crate `commit`, reached through
//! `cluster.pending()`. That queue keeps the records in order with the application's *pending commits*, the
//! transactions of its databases that have returned before a quorum had them. It decides when to send, and retries.
//! [`Committer`] asks it to send and waits for the result, and the queue calls back through [`RecordStore`].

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

/// The link between the records of this node and the send queues of their applications.
pub struct Committer {
    tree: Arc<Tree>,
    /// The queue for transactions of the tree, which is used here only to fold.
    queue: Arc<CommitQueue>,
    /// The generation (a counter of new records) at the last [`RecordStore::sync_to_disk`]. Unchanged records are not
    /// synced again, so that a long outage does not wear the disk.
    synced_generation: Mutex<Option<u64>>,
}

fn lost_error() -> FileError {
    let why = "the application has moved to another node before its changes were replicated; see lost+found";
    FileError::refused(libc::EIO, why)
}

impl Committer {
    /// Also registers the committer with the send queues, which keep a weak reference.
    pub fn new(tree: &Arc<Tree>, queue: &Arc<CommitQueue>) -> Arc<Self> {
        let committer = Arc::new(Self {
            tree: Arc::clone(tree),
            queue: Arc::clone(queue),
            synced_generation: Mutex::default(),
        });
        tree.databases.cluster().set_record_store(Arc::downgrade(&committer) as _);
        committer
    }

    /// Asks the send queues to send all uncommitted records. At the start, those are the ones of the previous daemon.
    pub fn send_all_soon(&self) {
        for records in self.uncommitted() {
            self.commit_soon(&records.writer);
        }
    }

    /// Disposes of *stranded* records. Call it periodically.
    ///
    /// A record is stranded if it followed a pending commit that a reboot has destroyed. It must not take effect
    /// without that commit, so it is held back until its epoch has ended. It is then passed to the send queue like any
    /// other record, and ends as lost.
    pub fn send_stranded(&self) {
        let pending = self.tree.databases.cluster().pending();
        let has_released_any =
            self.tree.own_records.release_stranded(|epoch| pending.has_ended(epoch));
        if has_released_any {
            self.send_all_soon();
        }
    }

    /// Syncs the records to this node's disk, so that they survive a power loss while they cannot be committed.
    pub fn sync_journal(&self) -> io::Result<()> {
        self.tree.own_records.sync().inspect_err(|error| {
            tracing::warn!(%error, "changes of files that only this node has cannot be synced to its disk");
        })
    }

    /// Makes sure that the records of this writer (a directory in one epoch) are sent in time, although no call waits
    /// for them.
    pub fn commit_soon(&self, writer: &SoleWriter) {
        self.tree.databases.cluster().pending().send_records_soon(writer.epoch);
    }

    /// Returns this node's records that the Raft log does not have, grouped by directory and epoch.
    pub fn uncommitted(&self) -> Vec<Uncommitted> {
        let cluster = self.tree.databases.cluster();
        self.tree.own_records.records_after(|directory| cluster.logged_number(directory))
    }

    pub fn uncommitted_of(&self, writer: &SoleWriter) -> Option<Uncommitted> {
        self.uncommitted().into_iter().find(|uncommitted| uncommitted.writer == *writer)
    }

    /// Returns the age of the oldest uncommitted record whose call may have returned, or `None` if there is none.
    pub fn age(&self) -> Option<Duration> {
        self.uncommitted().iter().filter_map(Uncommitted::age).max()
    }

    /// Waits until a quorum has the records of this writer up to this number. It fails with EIO if they are lost. After
    /// any other error, they may still be committed.
    pub async fn commit_up_to(&self, writer: &SoleWriter, number: i64) -> Result<()> {
        if let Some(uncommitted) = self.uncommitted_of(writer)
            && uncommitted.records.first().is_some_and(|first| first.number <= number)
        {
            self.send_and_wait(&[UncommittedRecords {
                last_number: number,
                ..uncommitted.summary()
            }])
            .await?;
        }
        if self.tree.own_records.has_lost(writer, number) { Err(lost_error()) } else { Ok(()) }
    }

    /// Sends these records now, and returns when each is committed or lost.
    async fn send_and_wait(&self, records: &[UncommittedRecords]) -> Result<()> {
        let are_decided = self.tree.databases.cluster().commit_records(records).await?;
        if are_decided {
            return Ok(());
        }
        // The send queue has tried to fold them, and reports only that this has failed. Folding here either succeeds,
        // or gives the caller the cause, such as a full disk.
        self.queue.fold().await
    }

    /// Returns when all records so far are committed or lost.
    pub async fn commit_all(&self) -> Result<()> {
        let all: Vec<_> = self.uncommitted().iter().map(Uncommitted::summary).collect();
        self.send_and_wait(&all).await
    }

    /// Prepares an `fsync` of this path: waits until a quorum has the earlier records and pending commits of the
    /// application that owns it. Otherwise the synced data could survive a crash that an earlier change does not.
    ///
    /// It fails if some of those were lost, and this node may no longer write at the path.
    pub async fn commit_before(&self, path: &[u8]) -> Result<()> {
        let cluster = self.tree.databases.cluster();
        self.send_and_wait(&cluster.pending().records_before(path)).await?;
        let are_commits_accepted = cluster.commit_pending(path, VERDICT_TIMEOUT).await?;
        let has_loss = !are_commits_accepted || self.tree.own_records.has_loss_at(path);
        // The daemon remembers a loss until it ends. But if the application runs here again, its new processes must
        // still be able to sync.
        if has_loss && self.tree.check_grant(path).is_err() {
            return Err(lost_error());
        }
        Ok(())
    }
}

impl RecordStore for Committer {
    fn uncommitted(&self) -> Vec<(String, UncommittedRecords)> {
        let all = Committer::uncommitted(self);
        all.iter().map(|records| (records.writer.directory.clone(), records.summary())).collect()
    }

    /// Makes a batch of the epoch's uncommitted records. It also begins to *announce* the batch: it tells the other
    /// nodes which names and entries will change, so that their readers wait for the batch.
    fn announce_batch(&self, epoch: u64) -> Option<AnnouncedBatch> {
        let records = Committer::uncommitted(self)
            .into_iter()
            .find(|records| records.writer.epoch == epoch)?;
        let batch = records.batch();
        let announced =
            self.tree.databases.announced_changes().announce_batch(&batch, records.keys());
        Some(AnnouncedBatch { batch, announced: Box::pin(announced) })
    }

    fn fold(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async move { self.queue.fold().await.is_ok() })
    }

    /// The send queue calls this while no quorum answers.
    fn sync_to_disk(&self) {
        let mut synced = self.synced_generation.lock();
        let generation = Some(self.tree.own_records.generation());
        // A failure is logged, and the next call tries again.
        if *synced != generation {
            let has_synced = Committer::sync_journal(self).is_ok();
            if has_synced {
                *synced = generation;
            }
        }
    }
}
