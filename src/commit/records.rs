//! Proposes the records of this node's changes of files. The crate `files` makes them, and folds them into the tree.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, OptionFuture};
use tokio::sync::mpsc;

use super::announcements::Announced;
use super::consensus::propose::Event;
use super::database::Shared;
use super::databases::AllDatabases;
use super::own_database::{SILENCE_POLL_INTERVAL, unavailable};
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::cluster::{Batch, Command, Verdict};

const FOLD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The uncommitted records that a COMMIT must not overtake.
pub enum EarlierRecords {
    None,
    /// They go into the entry of the transaction.
    Attached(Batch),
    /// This commits them, and says whether that has succeeded.
    Separate(BoxFuture<'static, bool>),
}

pub trait RecordSource: Send + Sync {
    /// It is called with the database's mutex, so it must not wait for long.
    fn records_before(self: Arc<Self>, database: &DatabaseName) -> EarlierRecords;
}

impl Shared {
    pub(crate) fn records_before(&self, database: &DatabaseName) -> EarlierRecords {
        let source = self.record_source.get().and_then(Weak::upgrade);
        source.map_or(EarlierRecords::None, |source| source.records_before(database))
    }
}

impl AllDatabases {
    /// Rule 49: tells the other nodes that a batch will change these keys. The future ends when they know, but the call
    /// is made without it.
    pub fn announce_batch(
        &self,
        batch: &Batch,
        keys: Vec<u64>,
    ) -> impl Future<Output = ()> + use<> {
        let change = Announced::Records {
            node: self.shared().group.me(),
            directory: batch.directory.clone(),
            number: batch.last_number,
        };
        let announced = self.announcements.send(self.shared(), change, keys);
        // It only fails if the node is stopping.
        async move { drop(OptionFuture::from(announced).await) }
    }

    /// Returns whether the log has accepted the batch. After an error it may still do that. Works with any executor.
    pub async fn commit_batch(
        self: &Arc<Self>,
        batch: Batch,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        self.is_accepted(|id| Command::Records { id, batch }, timeout).await
    }

    /// Tells the cluster that the tree has all records up to the entry `index`.
    pub async fn commit_folded(
        self: &Arc<Self>,
        index: u64,
        timeout: Duration,
    ) -> Result<(), TransferError> {
        self.is_accepted(|id| Command::Folded { id, index }, timeout).await.map(drop)
    }

    async fn is_accepted(
        self: &Arc<Self>,
        make: impl FnOnce(TransactionId) -> Command,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        if !self.hears_majority() {
            return Err(unavailable("no quorum answers in time"));
        }
        let (tell, mut told) = mpsc::unbounded_channel();
        let on_silence = tell.clone();
        // Nobody listens for a verdict that comes late.
        let on_event = Box::new(move |_, event| _ = tell.send(event));
        self.shared().proposer.submit_from_outside(make, timeout, on_event);
        let me = Arc::clone(self);
        let watch = self.shared().runtime.spawn(async move {
            while me.hears_majority() {
                tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
            }
            let _ = on_silence.send(Event::TimedOut);
        });
        let event = told.recv().await;
        watch.abort();
        match event {
            Some(Event::Verdict { verdict, .. }) => Ok(matches!(verdict, Verdict::Accepted { .. })),
            _ => Err(unavailable("no quorum answered in time, and the outcome is open")),
        }
    }

    /// Rule 135: if this is the tree, waits until it has the records that are committed now, because a copy of it has only
    /// its pages. Without a quorum nobody can fold them. Returns whether it has them. Blocks.
    pub(crate) fn wait_for_fold_of(&self, name: &DatabaseName, timeout: Duration) -> bool {
        let index = self.shared().applied.borrow().index;
        let deadline = Instant::now() + timeout;
        let is_folded = || {
            let shown = self.position_of(name);
            self.shared().batches.lock().is_folded(index, shown.txid.0)
        };
        while name.is_tree() && !is_folded() {
            if Instant::now() >= deadline || !self.hears_majority() {
                return false;
            }
            std::thread::sleep(FOLD_POLL_INTERVAL);
        }
        true
    }
}
