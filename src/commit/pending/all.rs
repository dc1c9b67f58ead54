//! [`AllPending`], the registry of the queues with this node's changes that no quorum has yet.
//!
//! Two kinds of an application's changes can return to it before the Raft log has accepted them. *Pending commits* are
//! SQLite transactions under write-behind, and a *record* describes one change of ordinary files, such as a rename. A
//! queue ([`PendingChanges`]) sends them. There is one for each *epoch*, which is one period in which this node has the
//! right (the *grant*) to run an application.
//!
//! The registry has three groups of methods:
//!
//! - **Finding a queue.** With write-behind, the queue is *counted*: it numbers its changes in a file of counters,
//!   which the application's supervisor process (the *guard*) maps. With those counters, the guard's *output gate*
//!   holds the application's network output until a quorum has the changes that were made before.
//! - **Keeping the order.** Whoever is about to commit or sync something asks which earlier changes have to go first.
//!   Those are the methods whose names end in `_before`, and [`AllPending::batch_for_commit`].
//! - **Suspending write-behind,** and asking what is pending, for deletions, backups and the node's stop.
//!
//! # Rules
//! - **An application's changes keep their order.** Its pending commits and its records are one ordered history, which
//!   no other change of its node overtakes. So a sync and a COMMIT wait for the earlier records of all processes. A
//!   COMMIT can also take those records into its own log entry, which is accepted or refused as a whole. Without this,
//!   one process renames a file, another commits its row, and only the row survives the loss of the machine. Or a file
//!   survives without the row before it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use super::changes::{InheritedCommits, PendingChanges};
use super::ports::{BATCH_BYTES_MAX, NodeContext};
use litefs_py_base::applications::is_within;
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::cluster::Batch;
use litefs_py_logic::pending::{UncommittedRecords, Waiter};
use litefs_py_mesh::output_gate::{CountersFile, counters_path, find_counters};

/// Each suspension names its database, or `None` for all of them.
type Suspensions = Arc<Mutex<Vec<Option<DatabaseName>>>>;

/// Suspends write-behind for as long as this value exists. New commits then wait for the log, so the pending ones come
/// to an end.
pub struct Suspension {
    all: Suspensions,
    database: Option<DatabaseName>,
}

impl Drop for Suspension {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        if let Some(index) = all.iter().position(|suspended| *suspended == self.database) {
            all.swap_remove(index);
        }
    }
}

/// The queues of all applications on this node.
pub struct AllPending {
    pub(crate) context: Arc<NodeContext>,
    /// The path of the API's socket. The files of counters are in the same directory, where the guards find them.
    socket: PathBuf,
    by_epoch: Mutex<BTreeMap<u64, Arc<PendingChanges>>>,
    /// The epochs whose files of counters the previous daemon has left. Files from before a reboot do not count.
    inherited_epochs: BTreeSet<u64>,
    suspensions: Suspensions,
}

impl AllPending {
    /// Creates the registry, with a queue for each file of counters that the previous daemon has left.
    pub(crate) fn new(context: NodeContext, socket: PathBuf) -> Self {
        let context = Arc::new(context);
        let resume = |(epoch, file)| (epoch, PendingChanges::new(epoch, &context, Some(file)));
        let by_epoch: BTreeMap<_, _> = find_counters(&socket).into_iter().map(resume).collect();
        let inherited_epochs = by_epoch.keys().copied().collect();
        let suspensions = Suspensions::default();
        Self { context, socket, by_epoch: Mutex::new(by_epoch), inherited_epochs, suspensions }
    }

    fn all(&self) -> Vec<Arc<PendingChanges>> {
        self.by_epoch.lock().values().cloned().collect()
    }

    /// The queue of an epoch whose changes are counted for an output gate, or `None` if the epoch has no such queue.
    pub fn counted_queue(&self, epoch: u64) -> Option<Arc<PendingChanges>> {
        let queue = self.by_epoch.lock().get(&epoch).cloned();
        queue.filter(|queue| queue.is_counted())
    }

    /// The queue of any epoch, which is made on demand.
    fn queue(&self, epoch: u64) -> Arc<PendingChanges> {
        let new = || PendingChanges::new(epoch, &self.context, None);
        Arc::clone(self.by_epoch.lock().entry(epoch).or_insert_with(new))
    }

    /// Begins to count the changes of an epoch in a shared file, for the output gate, and returns its queue.
    ///
    /// # Errors
    /// The file of the counters cannot be made.
    pub fn open(&self, epoch: u64) -> io::Result<Arc<PendingChanges>> {
        let mut queues = self.by_epoch.lock();
        let queue =
            queues.entry(epoch).or_insert_with(|| PendingChanges::new(epoch, &self.context, None));
        if !queue.is_counted() {
            let file = CountersFile::create(&counters_path(&self.socket, epoch))?;
            queue.begin_counting(Some(file));
        }
        Ok(Arc::clone(queue))
    }

    /// Like [`Self::counted_queue`], but creates the queue if it is missing. That happens if the file of counters was
    /// removed while the guard was running. The new queue counts only in memory.
    pub fn ensure_counted_queue(&self, epoch: u64) -> Arc<PendingChanges> {
        let queue = self.queue(epoch);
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

    /// Whether the applied log has ended the grant of this epoch.
    pub fn has_ended(&self, epoch: u64) -> bool {
        self.context.has_ended(epoch)
    }

    /// Takes over the pending commits that the previous daemon has left in the databases. It blocks the thread.
    pub(crate) fn inherit(&self, by_epoch: &BTreeMap<u64, Vec<InheritedCommits>>) {
        for (epoch, inherited) in by_epoch {
            self.ensure_counted_queue(*epoch).inherit(inherited);
        }
    }

    /// Drops the queues of ended epochs that have no pending commit left.
    pub(crate) fn forget_ended(&self) {
        for queue in self.all() {
            let has_no_commits = || queue.age().is_none();
            if self.has_ended(queue.epoch()) && has_no_commits() {
                queue.remove_counters();
                self.by_epoch.lock().remove(&queue.epoch());
            }
        }
    }

    /// The queue that takes a commit of this size, or `None` if the commit must wait for the log itself.
    pub(crate) fn write_behind_queue(
        &self,
        epoch: u64,
        database: &DatabaseName,
        bytes: u64,
    ) -> Option<Arc<PendingChanges>> {
        let queue = self.counted_queue(epoch).filter(|queue| queue.admits(bytes))?;
        (!self.is_suspended(database)).then_some(queue)
    }

    /// Whether no commit of this database may become pending now.
    pub(crate) fn is_suspended(&self, database: &DatabaseName) -> bool {
        self.suspensions
            .lock()
            .iter()
            .any(|suspended| suspended.as_ref().is_none_or(|name| name == database))
    }

    /// Keeps the commits of a database from becoming pending until the result is dropped. `None` stands for all
    /// databases.
    pub fn suspend(&self, database: Option<&DatabaseName>) -> Suspension {
        self.suspensions.lock().push(database.cloned());
        Suspension { all: Arc::clone(&self.suspensions), database: database.cloned() }
    }

    /// Sends the pending commits that a change at this path must not overtake. If the path is in the directory of an
    /// application, those are that application's commits. For any other path, they are all pending commits of the node.
    ///
    /// Returns `None` if there are none, and otherwise a future that says whether they were committed. They are sent
    /// even if the future is dropped.
    pub fn flush_commits_before(&self, path: &[u8]) -> Option<BoxFuture<'static, bool>> {
        let mut queues = self.all();
        if queues.is_empty() {
            return None;
        }
        let applications = Arc::clone(&self.context.applications.borrow());
        if let Some((_, application)) = applications.owner_of(path) {
            let directory = application.options.directory.as_bytes();
            queues.retain(|queue| {
                queue.has_commit_in(|name| is_within(name.as_str().as_bytes(), directory))
            });
        }
        let up_to_newest = u64::MAX;
        let waits: Vec<_> = queues
            .iter()
            .filter_map(|queue| queue.flush_commits(up_to_newest, Waiter::Operation))
            .collect();
        (!waits.is_empty()).then(|| all_succeed(waits))
    }

    /// The uncommitted records that a change at this path must not overtake, each with its application's directory.
    /// They are chosen like the commits in [`Self::flush_commits_before`].
    fn records_with_directories(&self, path: &[u8]) -> Vec<(String, UncommittedRecords)> {
        let mut records = self.context.records().map_or_default(|store| store.uncommitted());
        if !records.is_empty() && self.context.applications.borrow().owner_of(path).is_some() {
            records.retain(|(directory, _)| is_within(path, directory.as_bytes()));
        }
        records
    }

    /// The uncommitted records that a sync of this path has to wait for.
    pub fn records_before(&self, path: &[u8]) -> Vec<UncommittedRecords> {
        self.records_with_directories(path).into_iter().map(|(_, records)| records).collect()
    }

    /// Whether there are records that a COMMIT of this database must not overtake.
    pub(crate) fn has_records_before(&self, database: &DatabaseName) -> bool {
        self.records_before(database.as_str().as_bytes()).iter().any(must_precede_commit)
    }

    /// Says what a COMMIT of this database has to do about earlier records:
    ///
    /// - `Ok(None)`: nothing, because there are none.
    /// - `Ok(Some(batch))`: it takes these records along in its own log entry.
    /// - `Err(records)`: it waits until these are committed, because they are too large or belong to another
    ///   application.
    ///
    /// A returned batch is also announced to the other nodes, whose readers of those files then wait for it. The COMMIT
    /// does not wait for the announcement, because each node applies the batch before it shows the row in any case.
    pub(crate) fn batch_for_commit(
        &self,
        database: &DatabaseName,
    ) -> Result<Option<Batch>, Vec<UncommittedRecords>> {
        let path = database.as_str().as_bytes();
        let mut earlier = self.records_with_directories(path);
        earlier.retain(|(_, records)| must_precede_commit(records));
        match earlier.as_slice() {
            [] => Ok(None),
            [(directory, records)]
                if is_within(path, directory.as_bytes()) && records.bytes <= BATCH_BYTES_MAX =>
            {
                let announced =
                    self.context.records().and_then(|store| store.announce_batch(records.epoch));
                Ok(announced.map(|announced| announced.batch))
            }
            _ => Err(earlier.into_iter().map(|(_, records)| records).collect()),
        }
    }

    /// Makes sure that the records of this epoch are sent in time, although no call waits for them.
    pub fn send_records_soon(&self, epoch: u64) {
        self.queue(epoch).send_records_soon();
    }

    /// Sends these records at once. The future says whether each of them is committed, or has gone to `lost+found`
    /// because its epoch has ended.
    pub(crate) fn flush_records(&self, all: &[UncommittedRecords]) -> BoxFuture<'static, bool> {
        let flush = |records: &UncommittedRecords| {
            self.queue(records.epoch).flush_records(records.last_number)
        };
        all_succeed(all.iter().map(flush).collect())
    }

    /// For how long the oldest commit has been pending, or `None` if none is.
    pub fn age(&self) -> Option<Duration> {
        self.all().iter().filter_map(|queue| queue.age()).max()
    }

    /// The databases with pending commits, in those applications whose oldest commit has been pending for at least
    /// `age`.
    pub fn overdue(&self, age: Duration) -> Vec<String> {
        let is_overdue =
            |queue: &Arc<PendingChanges>| queue.age().is_some_and(|oldest| oldest >= age);
        let overdue = self.all().into_iter().filter(is_overdue);
        overdue.flat_map(|queue| queue.database_names()).map(|name| name.to_string()).collect()
    }

    /// The ids of the proposals of pending commits that the log has not decided yet, in the epochs for which
    /// `is_granted` is false.
    pub(crate) fn sent_outside(&self, is_granted: impl Fn(u64) -> bool) -> Vec<TransactionId> {
        let without_grant = self.all().into_iter().filter(|queue| !is_granted(queue.epoch()));
        without_grant.filter_map(|queue| queue.sent_id()).collect()
    }

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    pub fn sync_to_disk(&self) {
        self.all().iter().for_each(|queue| queue.sync_commits());
    }
}

/// Whether a COMMIT must not overtake these records. They have no `age` if all of them may wait for a later change, as
/// the name of a new file waits for the file's content.
fn must_precede_commit(records: &UncommittedRecords) -> bool {
    records.age.is_some()
}

/// Waits for all futures, and says whether each has returned true.
fn all_succeed(waits: Vec<BoxFuture<'static, bool>>) -> BoxFuture<'static, bool> {
    join_all(waits).map(|results| !results.contains(&false)).boxed()
}
