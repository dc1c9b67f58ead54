//! Lets calls wait until a quorum has this node's records.
//!
//! An application runs on one node at a time, and only that node may write its directory. One such period is an
//! *epoch*, and a [`SoleWriter`] names a directory and an epoch. Each change of the files there, such as a `mkdir`,
//! becomes a numbered *record*, which waits on this node in `tree.own_records`. It is then either *committed* to the
//! Raft log, or *lost*, because the epoch has ended first. A [`RecordRun`] has the records of one writer.
//!
//! Each application has a *send queue* in the crate `commit`, which decides when to send its records, and retries.
//! [`Committer`] works with those queues in both directions:
//!
//! - For the file system, the `send_*` methods ask a queue to send, and the `wait_*` methods also await the outcome.
//! - For the queues, it implements [`RecordStore`], from which they fetch the records.
//!
//! A send queue commits records in one of two ways. A *batch* is a log entry with the records themselves. A *fold* is a
//! transaction that stores their effect in the *tree*, the replicated SQLite database of all ordinary files.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::record::SoleWriter;
use super::run::RecordRun;
use crate::error::{FileError, Result};
use crate::queue::CommitQueue;
use crate::tree::{Tree, VERDICT_TIMEOUT};
use litefs_py_commit::{AnnouncedBatch, RecordStore};
use litefs_py_logic::pending::UncommittedRecords;

/// The link between the records of this node and the send queues of their applications, which do the committing.
pub struct Committer {
    tree: Arc<Tree>,
    /// Commits transactions of the tree. It is none of the send queues, and is used here only to fold.
    tree_queue: Arc<CommitQueue>,
    /// The value of a counter of new records at the last [`RecordStore::sync_to_disk`].
    synced_generation: Mutex<Option<u64>>,
}

fn lost_error() -> FileError {
    let why = "the application has moved to another node before its changes were replicated; see lost+found";
    FileError::refused(libc::EIO, why)
}

impl Committer {
    /// Also registers the committer with the send queues, which keep a weak reference.
    pub fn new(tree: &Arc<Tree>, tree_queue: &Arc<CommitQueue>) -> Arc<Self> {
        let committer = Arc::new(Self {
            tree: Arc::clone(tree),
            tree_queue: Arc::clone(tree_queue),
            synced_generation: Mutex::default(),
        });
        tree.databases.cluster().set_record_store(Arc::downgrade(&committer) as _);
        committer
    }

    /// Returns this node's records that the Raft log does not have, as one run for each directory and epoch.
    pub fn uncommitted_runs(&self) -> Vec<RecordRun> {
        let cluster = self.tree.databases.cluster();
        self.tree
            .own_records
            .records_after(|directory| cluster.last_logged_record_number(directory))
    }

    /// Returns the uncommitted records of one directory in one epoch, if there are any.
    pub fn uncommitted_run_of(&self, writer: &SoleWriter) -> Option<RecordRun> {
        self.uncommitted_runs().into_iter().find(|run| run.writer == *writer)
    }

    /// Returns the age of the oldest uncommitted record whose call may have returned, or `None` if there is none.
    pub fn oldest_uncommitted_age(&self) -> Option<Duration> {
        self.uncommitted_runs().iter().filter_map(RecordRun::age).max()
    }

    /// Asks the send queue to send the records of this writer (a directory in one epoch), although no call waits for them.
    pub fn send_soon(&self, writer: &SoleWriter) {
        let send_queues = self.tree.databases.cluster().pending();
        send_queues.send_records_soon(writer.epoch);
    }

    /// Asks the send queues to send all uncommitted records. At the start, those are the ones of the previous daemon.
    pub fn send_all_soon(&self) {
        for run in self.uncommitted_runs() {
            self.send_soon(&run.writer);
        }
    }

    /// Hands the *stranded* records of ended epochs to the send queues, where they end as lost. Call it periodically.
    ///
    /// A record is stranded if a reboot has destroyed a database transaction that came before it. It must not take effect
    /// without that transaction, so it is held back until its epoch has ended, and the log refuses it.
    pub fn release_stranded(&self) {
        let send_queues = self.tree.databases.cluster().pending();
        let has_released_any =
            self.tree.own_records.release_stranded(|epoch| send_queues.has_ended(epoch));
        if has_released_any {
            self.send_all_soon();
        }
    }

    /// Waits until a quorum has the records of this writer up to this number. It fails with EIO if they are lost. After
    /// any other error, they may still be committed.
    pub async fn wait_up_to(&self, writer: &SoleWriter, number: i64) -> Result<()> {
        if let Some(run) = self.uncommitted_run_of(writer)
            && run.records.first().is_some_and(|first| first.number <= number)
        {
            self.wait_for(&[UncommittedRecords { last_number: number, ..run.summary() }]).await?;
        }
        if self.tree.own_records.may_be_lost(writer, number) { Err(lost_error()) } else { Ok(()) }
    }

    /// Waits until all records so far are committed or lost.
    pub async fn wait_for_all(&self) -> Result<()> {
        let all: Vec<_> = self.uncommitted_runs().iter().map(RecordRun::summary).collect();
        self.wait_for(&all).await
    }

    /// Waits until a quorum has all earlier changes of the application that owns this path: its records and the
    /// transactions of its databases. Otherwise synced data could survive a crash that an earlier change does not.
    ///
    /// It fails if some of those changes were lost, unless the application runs on this node again.
    pub async fn wait_before_fsync(&self, path: &[u8]) -> Result<()> {
        let cluster = self.tree.databases.cluster();
        let send_queues = cluster.pending();
        self.wait_for(&send_queues.records_preceding(path)).await?;
        // `VERDICT_TIMEOUT` limits the wait until the log has accepted or refused each of the transactions.
        let are_commits_accepted = cluster.commit_pending(path, VERDICT_TIMEOUT).await?;
        let has_loss = !are_commits_accepted || self.tree.own_records.has_loss_at(path);
        // A loss is remembered for the life of the daemon. But if this node has the right to run the application again
        // (its grant), the new processes must be able to sync.
        let runs_here = || self.tree.check_path_writable(path).is_ok();
        if has_loss && !runs_here() {
            return Err(lost_error());
        }
        Ok(())
    }

    /// Sends these records now, and waits until each is committed or lost.
    async fn wait_for(&self, records: &[UncommittedRecords]) -> Result<()> {
        let are_all_decided = self.tree.databases.cluster().commit_records(records).await?;
        if are_all_decided {
            return Ok(());
        }
        // The send queue's fold has failed, and it does not report why. A second fold either succeeds, or gives the
        // caller the cause, such as a full disk.
        self.tree_queue.fold().await
    }

    /// Syncs the records to this node's disk, so that they survive a power loss while they cannot be committed.
    pub fn sync_records(&self) -> io::Result<()> {
        self.tree.own_records.sync().inspect_err(|error| {
            tracing::warn!(%error, "changes of files that only this node has cannot be synced to its disk");
        })
    }
}

impl RecordStore for Committer {
    fn uncommitted(&self) -> Vec<(String, UncommittedRecords)> {
        let runs = Committer::uncommitted_runs(self);
        runs.iter().map(|run| (run.writer.directory.clone(), run.summary())).collect()
    }

    /// Makes a batch of the epoch's uncommitted records. It also begins to *announce* the batch: it tells the other
    /// nodes which files will change, so that their readers wait for the batch.
    fn announce_batch(&self, epoch: u64) -> Option<AnnouncedBatch> {
        let run =
            Committer::uncommitted_runs(self).into_iter().find(|run| run.writer.epoch == epoch)?;
        let batch = run.batch();
        let announced = self.tree.databases.announced_changes().announce_batch(&batch, run.keys());
        Some(AnnouncedBatch { batch, announced: Box::pin(announced) })
    }

    fn fold_into_tree(self: Arc<Self>) -> BoxFuture<'static, bool> {
        Box::pin(async move { self.tree_queue.fold().await.is_ok() })
    }

    /// Does [`Committer::sync_records`] for the send queue, which calls this repeatedly while no quorum answers. It syncs
    /// only if there are new records, so that a long outage does not wear the disk.
    fn sync_to_disk(&self) {
        let mut synced = self.synced_generation.lock();
        let generation = Some(self.tree.own_records.generation());
        // A failure is logged, and the next call tries again.
        if *synced != generation {
            let has_synced = Committer::sync_records(self).is_ok();
            if has_synced {
                *synced = generation;
            }
        }
    }
}
