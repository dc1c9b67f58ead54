//! [`AllPending`], the registry of the queues with this node's changes that no quorum has yet.
//!
//! There is one queue ([`PendingChanges`]) for each *epoch*, which is one period in which this node has the right (the
//! *grant*) to run an application. A queue has two kinds of changes: *pending* commits, which write-behind has answered
//! before the Raft log has accepted them, and *records*, which describe changes of ordinary files. With write-behind,
//! the queue also counts its changes in a shared file. The application's supervisor, the *guard*, reads those counters
//! for its *output gate*, which holds the application's network output until a quorum has the changes before it.
//!
//! Whoever is about to commit or sync something asks this registry which earlier changes have to go first.
//!
//! # Rules
//! - **An application's changes keep their order.** Its pending commits and its records are one ordered history, which
//!   no other change of its node overtakes. So a sync and a COMMIT wait for the earlier records of all processes, and a
//!   COMMIT and the batch of records that it takes along are one log entry, which is accepted or refused as a whole.
//!   Without this, one process renames a file, another commits its row, and only the row survives the machine. Or a
//!   file survives without the row before it.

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

/// A guard that suspends write-behind. While it exists, new commits wait for the log, so the pending ones come to an
/// end.
pub struct Suspension {
    all: Suspensions,
    database: Option<DatabaseName>,
}

impl Drop for Suspension {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        if let Some(at) = all.iter().position(|one| *one == self.database) {
            all.swap_remove(at);
        }
    }
}

/// The queues of all applications on this node.
pub struct AllPending {
    pub(crate) context: Arc<NodeContext>,
    /// The API's socket, beside which the guards find their counters.
    socket: PathBuf,
    by_epoch: Mutex<BTreeMap<u64, Arc<PendingChanges>>>,
    /// The epochs that the previous daemon has served since the last reboot.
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
    // RENAME of -> counted_queue
    pub fn of(&self, epoch: u64) -> Option<Arc<PendingChanges>> {
        let changes = self.by_epoch.lock().get(&epoch).cloned();
        changes.filter(|changes| changes.is_counted())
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
        let mut all = self.by_epoch.lock();
        let changes =
            all.entry(epoch).or_insert_with(|| PendingChanges::new(epoch, &self.context, None));
        if !changes.is_counted() {
            let file = CountersFile::create(&counters_path(&self.socket, epoch))?;
            changes.begin_counting(Some(file));
        }
        Ok(Arc::clone(changes))
    }

    /// Like [`Self::counted_queue`], for an epoch whose file of counters may have been removed beneath its guard. The
    /// queue is then created, and counts in memory.
    // RENAME of_any -> ensure_counted_queue
    pub fn of_any(&self, epoch: u64) -> Arc<PendingChanges> {
        let changes = self.queue(epoch);
        changes.begin_counting(None);
        changes
    }

    /// Whether this daemon has found the pending commits of that epoch, as it does unless the machine was rebooted.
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
            self.of_any(*epoch).inherit(inherited);
        }
    }

    /// Drops the queues of ended epochs that have no pending commit left.
    pub(crate) fn forget_ended(&self) {
        for changes in self.all() {
            if self.has_ended(changes.epoch()) && changes.age().is_none() {
                changes.remove_counters();
                self.by_epoch.lock().remove(&changes.epoch());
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
        let changes = self.of(epoch).filter(|changes| changes.admits(bytes))?;
        (!self.is_suspended(database)).then_some(changes)
    }

    /// Whether no commit of this database may become pending now.
    pub(crate) fn is_suspended(&self, database: &DatabaseName) -> bool {
        self.suspensions.lock().iter().any(|one| one.as_ref().is_none_or(|it| it == database))
    }

    /// Keeps the commits of a database from becoming pending until the result is dropped. `None` stands for all
    /// databases.
    pub fn suspend(&self, database: Option<&DatabaseName>) -> Suspension {
        self.suspensions.lock().push(database.cloned());
        Suspension { all: Arc::clone(&self.suspensions), database: database.cloned() }
    }

    /// Sends the pending commits that a change at this path must not overtake. In the directory of an application these
    /// are its own, and elsewhere all. They are sent even if the future is dropped, which says whether they were
    /// committed. Returns `None` if there are none.
    pub fn commit_before(&self, path: &[u8]) -> Option<BoxFuture<'static, bool>> {
        let mut all = self.all();
        if all.is_empty() {
            return None;
        }
        let applications = Arc::clone(&self.context.applications.borrow());
        if let Some((_, owner)) = applications.owner_of(path) {
            let directory = owner.options.directory.as_bytes();
            all.retain(|changes| {
                changes.has_commit_in(|name| is_within(name.as_str().as_bytes(), directory))
            });
        }
        let waits: Vec<_> = all
            .iter()
            .filter_map(|changes| changes.flush_commits(u64::MAX, Waiter::Operation))
            .collect();
        (!waits.is_empty()).then(|| join_all(waits).map(|all| !all.contains(&false)).boxed())
    }

    /// The uncommitted records that a change at this path must not overtake, each with its application's directory. In
    /// the directory of an application these are its own, and elsewhere all.
    fn records_with_directories(&self, path: &[u8]) -> Vec<(String, UncommittedRecords)> {
        let mut all = self.context.records().map_or_default(|store| store.uncommitted());
        if !all.is_empty() && self.context.applications.borrow().owner_of(path).is_some() {
            all.retain(|(directory, _)| is_within(path, directory.as_bytes()));
        }
        all
    }

    /// The uncommitted records that a sync of this path has to wait for.
    pub fn records_before(&self, path: &[u8]) -> Vec<UncommittedRecords> {
        self.records_with_directories(path).into_iter().map(|(_, records)| records).collect()
    }

    /// Whether a call has returned whose record a COMMIT of this database must not overtake. Only such records have an
    /// age.
    pub(crate) fn has_records_before(&self, database: &DatabaseName) -> bool {
        self.records_before(database.as_str().as_bytes()).iter().any(|it| it.age.is_some())
    }

    /// Says what a COMMIT of this database has to do about earlier records. `Ok` has the batch that it takes along in
    /// its own log entry, if there is one. `Err` has the records that must be committed first, because they are too
    /// large or belong to another application.
    ///
    /// The batch is also announced to the other nodes. The COMMIT does not wait for that, because no node shows the row
    /// before the file in any case.
    pub(crate) fn batch_for_commit(
        &self,
        database: &DatabaseName,
    ) -> Result<Option<Batch>, Vec<UncommittedRecords>> {
        let path = database.as_str().as_bytes();
        let mut earlier = self.records_with_directories(path);
        earlier.retain(|(_, records)| records.age.is_some());
        match earlier.as_slice() {
            [] => Ok(None),
            [(directory, own)]
                if is_within(path, directory.as_bytes()) && own.bytes <= BATCH_BYTES_MAX =>
            {
                let announced = self.context.records().and_then(|it| it.announce_batch(own.epoch));
                Ok(announced.map(|announced| announced.batch))
            }
            _ => Err(earlier.into_iter().map(|(_, records)| records).collect()),
        }
    }

    /// Makes sure that the records of this epoch are sent in time, although no call waits for them.
    pub fn send_records_soon(&self, epoch: u64) {
        self.queue(epoch).send_records_soon();
    }

    /// Sends these records at once. The future says whether all of them are committed, or set aside because their epoch
    /// has ended.
    pub(crate) fn flush_records(&self, all: &[UncommittedRecords]) -> BoxFuture<'static, bool> {
        let waits = all.iter().map(|it| self.queue(it.epoch).flush_records(it.last_number));
        join_all(waits).map(|all| !all.contains(&false)).boxed()
    }

    /// For how long the oldest commit has been pending, or `None` if none is.
    pub fn age(&self) -> Option<Duration> {
        self.all().iter().filter_map(|changes| changes.age()).max()
    }

    /// The databases of the applications whose oldest commit has been pending for this long.
    pub fn overdue(&self, age: Duration) -> Vec<String> {
        let is_overdue =
            |changes: &Arc<PendingChanges>| changes.age().is_some_and(|oldest| oldest >= age);
        let overdue = self.all().into_iter().filter(is_overdue);
        overdue.flat_map(|changes| changes.database_names()).map(|name| name.to_string()).collect()
    }

    /// The ids of the proposals of pending commits that are still undecided, in the epochs for which `is_granted` is
    /// false.
    pub(crate) fn sent_outside(&self, is_granted: impl Fn(u64) -> bool) -> Vec<TransactionId> {
        let outside = self.all().into_iter().filter(|changes| !is_granted(changes.epoch()));
        outside.filter_map(|changes| changes.sent_id()).collect()
    }

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    // RENAME keep -> sync_to_disk
    pub fn keep(&self) {
        self.all().iter().for_each(|changes| changes.sync_commits());
    }
}
