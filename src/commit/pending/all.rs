//! [`PendingQueues`], the registry of the queues with this node's changes that no quorum has yet.
//!
//! With write-behind, an application's changes return to it before the Raft log has accepted them, and are *pending*
//! until then. They are the commits of its databases, and the changes of its ordinary files. A queue
//! ([`PendingChanges`]) sends them. There is one for each *epoch*, which is one period in which this node has the right
//! (the *grant*) to run an application.
//!
//! Meanwhile, the application's supervisor process holds its network output back, in an *output gate*. For that, the
//! queue is *counted*: it numbers its changes, and shares how far they have come in a file of counters. Without
//! write-behind, an epoch's queue is not counted, and only sends the application's changes of ordinary files.
//!
//! This file makes, finds and drops the queues, and says what is pending in all of them. [`ordering`] keeps other
//! changes from overtaking those, and [`suspension`] turns write-behind off for a while.

mod ordering;
mod suspension;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

pub use self::suspension::Suspension;
use self::suspension::Suspensions;
use super::changes::{InheritedCommits, PendingChanges};
use super::ports::NodeContext;
use litefs_py_base::TransactionId;
use litefs_py_mesh::output_gate::{CountersWriter, counters_path, find_counters};

/// The queues of all applications on this node.
pub struct PendingQueues {
    pub(crate) context: Arc<NodeContext>,
    /// The path of the API's socket, beside which the supervisors look for the files of counters.
    socket_path: PathBuf,
    by_epoch: Mutex<BTreeMap<u64, Arc<PendingChanges>>>,
    /// The epochs whose files of counters the previous daemon has left. Files from before a reboot do not count.
    inherited_epochs: BTreeSet<u64>,
    suspensions: Suspensions,
}

impl PendingQueues {
    /// Creates the registry, with a queue for each file of counters that the previous daemon has left.
    pub(crate) fn new(context: NodeContext, socket_path: PathBuf) -> Self {
        let context = Arc::new(context);
        let resume = |(epoch, file)| (epoch, PendingChanges::new(epoch, &context, Some(file)));
        let by_epoch: BTreeMap<_, _> =
            find_counters(&socket_path).into_iter().map(resume).collect();
        let inherited_epochs = by_epoch.keys().copied().collect();
        let suspensions = Suspensions::default();
        Self { context, socket_path, by_epoch: Mutex::new(by_epoch), inherited_epochs, suspensions }
    }

    fn all(&self) -> Vec<Arc<PendingChanges>> {
        self.by_epoch.lock().values().cloned().collect()
    }

    /// The queue of an epoch with write-behind, or `None` if the epoch has no counted queue.
    pub fn queue_with_write_behind(&self, epoch: u64) -> Option<Arc<PendingChanges>> {
        let queue = self.by_epoch.lock().get(&epoch).cloned();
        queue.filter(|queue| queue.is_counted())
    }

    /// The queue of an epoch, counted or not. A missing one is created without counters.
    fn queue_or_create(&self, epoch: u64) -> Arc<PendingChanges> {
        let new = || PendingChanges::new(epoch, &self.context, None);
        Arc::clone(self.by_epoch.lock().entry(epoch).or_insert_with(new))
    }

    /// Begins to count the changes of an epoch in a shared file, for the output gate, and returns its queue.
    ///
    /// # Errors
    /// The file of the counters cannot be made.
    pub fn begin_counting_epoch(&self, epoch: u64) -> io::Result<Arc<PendingChanges>> {
        let mut queues = self.by_epoch.lock();
        let queue =
            queues.entry(epoch).or_insert_with(|| PendingChanges::new(epoch, &self.context, None));
        if !queue.is_counted() {
            let file = CountersWriter::create(&counters_path(&self.socket_path, epoch))?;
            queue.begin_counting(Some(file));
        }
        Ok(Arc::clone(queue))
    }

    /// Like [`Self::begin_counting_epoch`], for a supervisor that is already running and whose file of counters is gone.
    /// The changes are then counted only in memory. The supervisor cannot read those counts, and waits for all changes.
    pub fn begin_counting_in_memory(&self, epoch: u64) -> Arc<PendingChanges> {
        let queue = self.queue_or_create(epoch);
        let no_counters_file = None;
        queue.begin_counting(no_counters_file);
        queue
    }

    /// Whether this daemon has taken the epoch over from the previous daemon, with any pending commits. That is false
    /// after a reboot, which loses them.
    pub fn has_inherited(&self, epoch: u64) -> bool {
        self.inherited_epochs.contains(&epoch)
    }

    /// Whether the applied log has a grant of this epoch.
    pub fn is_granted(&self, epoch: u64) -> bool {
        self.context.is_granted(epoch)
    }

    /// Whether the applied log has ended the grant of this epoch. An epoch whose grant this node has not applied yet is
    /// neither granted nor ended.
    pub fn has_ended(&self, epoch: u64) -> bool {
        self.context.has_ended(epoch)
    }

    /// Takes over the pending commits that the previous daemon has left in the databases. It blocks the thread.
    pub(crate) fn inherit(&self, by_epoch: &BTreeMap<u64, Vec<InheritedCommits>>) {
        for (epoch, inherited) in by_epoch {
            self.begin_counting_in_memory(*epoch).inherit(inherited);
        }
    }

    /// Drops the queues of ended epochs that have no pending commit left.
    pub(crate) fn forget_ended(&self) {
        for queue in self.all() {
            if self.has_ended(queue.epoch()) && !queue.has_commits() {
                queue.remove_counters();
                self.by_epoch.lock().remove(&queue.epoch());
            }
        }
    }

    /// For how long the oldest commit has been pending, or `None` if none is.
    pub fn oldest_commit_age(&self) -> Option<Duration> {
        self.all().iter().filter_map(|queue| queue.age()).max()
    }

    /// Whether any commit is pending.
    pub(crate) fn has_commits(&self) -> bool {
        self.all().iter().any(|queue| queue.has_commits())
    }

    /// The databases with pending commits, in those applications whose oldest commit has been pending for at least `age`.
    pub fn overdue_databases(&self, age: Duration) -> Vec<String> {
        let is_overdue =
            |queue: &Arc<PendingChanges>| queue.age().is_some_and(|oldest| oldest >= age);
        let overdue = self.all().into_iter().filter(is_overdue);
        overdue.flat_map(|queue| queue.database_names()).map(|name| name.to_string()).collect()
    }

    /// The ids of the queues' proposals that the log has not decided yet, in the epochs that `is_current` rejects. The
    /// caller supplies that test because it judges by a snapshot, which is ahead of the applied log.
    pub(crate) fn undecided_proposals_of_ended_epochs(
        &self,
        is_current: impl Fn(u64) -> bool,
    ) -> Vec<TransactionId> {
        let ended = self.all().into_iter().filter(|queue| !is_current(queue.epoch()));
        ended.filter_map(|queue| queue.sent_id()).collect()
    }

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    pub fn sync_to_disk(&self) {
        self.all().iter().for_each(|queue| queue.sync_commits());
    }
}
