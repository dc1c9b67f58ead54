//! Brings this node's records to a quorum.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::executor::block_on;
use futures::future::{BoxFuture, join, join_all};
use parking_lot::{Condvar, Mutex};

use super::own::Uncommitted;
use super::own_record::Writer;
use crate::error::{FileError, Result};
use crate::queue::CommitQueue;
use crate::tree::{Tree, VERDICT_TIMEOUT};
use litefs_py_base::applications::is_within;
use litefs_py_base::{DatabaseName, panics};
use litefs_py_commit::{EarlierRecords, RecordSource};
use litefs_py_logic::cluster::Batch;

/// Rule 136: a record that no call waits for is sent after this time. That leaves 80 of the promised 100 ms for the commit.
const SEND_DELAY: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How often the idle thread looks whether the node has stopped.
const IDLE_PERIOD: Duration = Duration::from_secs(2);

/// More records than this are folded at once, so that their content passes through the log only once.
const BATCH_BYTES_MAX: usize = 256 << 10;

#[derive(Default)]
struct Signal {
    is_set: Mutex<bool>,
    changed: Condvar,
}

/// One batch is on its way at a time, and the next one has all records that were made meanwhile. Only a COMMIT does not
/// wait for that. A thread sends what no call waits for, and retries what has failed. It ends with the node.
pub struct Committer {
    tree: Arc<Tree>,
    queue: Arc<CommitQueue>,
    sending: tokio::sync::Mutex<()>,
    has_work: Arc<Signal>,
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
            sending: tokio::sync::Mutex::default(),
            has_work: Arc::default(),
        });
        tree.databases.cluster().find_records_in(Arc::downgrade(&committer) as _);
        committer
    }

    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        // The previous daemon may have left records.
        self.commit_soon();
        let me = Arc::downgrade(self);
        let has_work = Arc::clone(&self.has_work);
        let run = panics::watch(move || Self::run(&me, &has_work));
        std::thread::Builder::new().name("files-records".into()).spawn(run).map(drop)
    }

    fn run(me: &Weak<Self>, has_work: &Signal) {
        let mut synced_generation = None;
        loop {
            let is_due = {
                let mut is_set = has_work.is_set.lock();
                has_work.changed.wait_while_for(&mut is_set, |is_set| !*is_set, IDLE_PERIOD);
                std::mem::take(&mut *is_set)
            };
            let Some(me) = me.upgrade().filter(|me| !me.tree.is_stopped()) else { return };
            let pending = me.tree.databases.cluster().pending();
            if !me.tree.own_records.release_stranded(|epoch| pending.has_ended(epoch)) && !is_due {
                continue;
            }
            let Some(age) = me.age() else { continue };
            std::thread::sleep(SEND_DELAY.saturating_sub(age));
            // A COMMIT may have taken them along.
            if me.age().is_some_and(|age| age < SEND_DELAY) {
                me.commit_soon();
            } else if me.age().is_some() && block_on(me.commit_all()).is_err() {
                let generation = Some(me.tree.own_records.generation());
                if synced_generation != generation {
                    synced_generation = me.keep().ok().and(generation);
                }
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }

    /// Rule 34: the records cannot be committed now, so they have to survive a power loss.
    pub fn keep(&self) -> io::Result<()> {
        self.tree.own_records.sync().inspect_err(|error| {
            tracing::warn!(%error, "changes of files that only this node has cannot be synced to its disk");
        })
    }

    pub fn commit_soon(&self) {
        if !std::mem::replace(&mut *self.has_work.is_set.lock(), true) {
            self.has_work.changed.notify_one();
        }
    }

    pub fn uncommitted(&self) -> Vec<Uncommitted> {
        let cluster = self.tree.databases.cluster();
        self.tree.own_records.after(|directory| cluster.logged_number(directory))
    }

    pub fn uncommitted_of(&self, writer: &Writer) -> Option<Uncommitted> {
        self.uncommitted().into_iter().find(|it| it.writer == *writer)
    }

    fn uncommitted_in(&self, epoch: u64) -> Option<Uncommitted> {
        self.uncommitted().into_iter().find(|it| it.writer.epoch == epoch)
    }

    /// The batch that a COMMIT takes along.
    fn attach(&self, own: &Uncommitted) -> Batch {
        let batch = own.batch();
        // file-before-row does not depend on the announcement, so the COMMIT does not wait for it.
        drop(self.tree.databases.announced_changes().announce_batch(&batch, own.keys()));
        batch
    }

    /// For how long the oldest change has waited whose call may have returned.
    pub fn age(&self) -> Option<Duration> {
        self.uncommitted().iter().filter_map(Uncommitted::age).max()
    }

    /// Returns when a quorum has the records of this writer up to this number. After an error, it still may get them.
    pub async fn commit_up_to(&self, writer: &Writer, number: i64) -> Result<()> {
        self.settle(writer, number).await?;
        if self.tree.own_records.has_lost(writer, number) { Err(lost_error()) } else { Ok(()) }
    }

    /// Returns when each of these records is committed or lost.
    async fn settle(&self, writer: &Writer, number: i64) -> Result<()> {
        let _alone = self.sending.lock().await;
        let is_needed =
            |it: &Uncommitted| it.records.first().is_some_and(|first| first.number <= number);
        let Some(uncommitted) = self.uncommitted_of(writer).filter(is_needed) else {
            return Ok(());
        };
        self.send(&uncommitted).await.inspect_err(|_| self.commit_soon())
    }

    async fn send(&self, uncommitted: &Uncommitted) -> Result<()> {
        let databases = &self.tree.databases;
        let directory = &uncommitted.writer.directory;
        // Rule 201: the records must not overtake a COMMIT that has returned. Its bundle may take them along.
        databases.cluster().commit_pending(directory.as_bytes(), VERDICT_TIMEOUT).await?;
        if databases.cluster().logged_number(directory) >= uncommitted.last_number() {
            return Ok(());
        }
        if uncommitted.bytes() <= BATCH_BYTES_MAX {
            let batch = uncommitted.batch();
            let announced =
                databases.announced_changes().announce_batch(&batch, uncommitted.keys());
            if join(databases.own_proposals().commit_batch(batch, VERDICT_TIMEOUT), announced)
                .await
                .0?
            {
                return Ok(());
            }
        }
        // If the epoch has ended, this sets the records aside.
        self.queue.fold().await
    }

    /// Returns when all records so far are committed or lost.
    pub async fn commit_all(&self) -> Result<()> {
        let all = self.uncommitted();
        join_all(all.iter().map(|it| self.settle(&it.writer, it.last_number())))
            .await
            .into_iter()
            .collect()
    }

    /// The records that a sync or a COMMIT at this path has to wait for. In the directory of an application, these are
    /// only its own.
    fn uncommitted_before(&self, path: &[u8]) -> Vec<Uncommitted> {
        let mut all = self.uncommitted();
        if !all.is_empty() && self.tree.databases.cluster().applications().owner_of(path).is_some()
        {
            all.retain(|it| is_within(path, it.writer.directory.as_bytes()));
        }
        all
    }

    /// Rule 134: returns when a quorum has all changes that came before a sync of this path, so that what is synced does
    /// not outlive another process's earlier change.
    pub async fn commit_before(&self, path: &[u8]) -> Result<()> {
        for earlier in self.uncommitted_before(path) {
            self.settle(&earlier.writer, earlier.last_number()).await?;
        }
        let is_committed =
            self.tree.databases.cluster().commit_pending(path, VERDICT_TIMEOUT).await?;
        let has_loss = !is_committed || self.tree.own_records.has_loss_at(path);
        if has_loss && self.tree.check_grant(path).is_err() {
            return Err(lost_error());
        }
        Ok(())
    }
}

impl RecordSource for Committer {
    fn records_before(self: Arc<Self>, database: &DatabaseName) -> EarlierRecords {
        let path = database.as_str().as_bytes();
        let mut earlier = self.uncommitted_before(path);
        earlier.retain(|it| it.age().is_some());
        match earlier.as_slice() {
            [] => EarlierRecords::None,
            [own]
                if is_within(path, own.writer.directory.as_bytes())
                    && own.bytes() <= BATCH_BYTES_MAX =>
            {
                EarlierRecords::Attached(self.attach(own))
            }
            _ => {
                let path = path.to_vec();
                EarlierRecords::Separate(Box::pin(async move {
                    self.commit_before(&path).await.is_ok()
                }))
            }
        }
    }

    fn batch_of(&self, epoch: u64) -> Option<Batch> {
        self.uncommitted_in(epoch).map(|own| self.attach(&own))
    }

    fn commit_epoch(self: Arc<Self>, epoch: u64) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            let Some(own) = self.uncommitted_in(epoch) else { return true };
            self.settle(&own.writer, own.last_number()).await.is_ok()
        })
    }
}
