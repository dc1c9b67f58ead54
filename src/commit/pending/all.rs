//! The pending changes of all applications on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;

use super::changes::{Inherited, PendingChanges};
use super::record_store::BATCH_BYTES_MAX;
use super::surroundings::Surroundings;
use litefs_py_base::applications::is_within;
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::cluster::Batch;
use litefs_py_logic::pending::{UncommittedRecords, Waiter};
use litefs_py_mesh::output_gate::{CountersFile, counters_path, find_counters};

/// Each suspension names its database, or `None` for all of them.
type Suspensions = Arc<Mutex<Vec<Option<DatabaseName>>>>;

/// While it exists, new commits wait for their verdict, so the pending ones come to an end.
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

pub struct AllPending {
    pub(crate) node: Arc<Surroundings>,
    /// The API's socket, beside which the guards find their counters.
    socket: PathBuf,
    by_epoch: Mutex<BTreeMap<u64, Arc<PendingChanges>>>,
    /// The epochs that the previous daemon has served since the last reboot.
    inherited_epochs: BTreeSet<u64>,
    suspensions: Suspensions,
}

impl AllPending {
    pub(crate) fn new(node: Surroundings, socket: PathBuf) -> Self {
        let node = Arc::new(node);
        let resume = |(epoch, file)| (epoch, PendingChanges::new(epoch, &node, Some(file)));
        let by_epoch: BTreeMap<_, _> = find_counters(&socket).into_iter().map(resume).collect();
        let inherited_epochs = by_epoch.keys().copied().collect();
        let suspensions = Suspensions::default();
        Self { node, socket, by_epoch: Mutex::new(by_epoch), inherited_epochs, suspensions }
    }

    fn all(&self) -> Vec<Arc<PendingChanges>> {
        self.by_epoch.lock().values().cloned().collect()
    }

    /// The queue of an epoch whose changes are counted for an output gate.
    pub fn of(&self, epoch: u64) -> Option<Arc<PendingChanges>> {
        let changes = self.by_epoch.lock().get(&epoch).cloned();
        changes.filter(|changes| changes.is_counted())
    }

    /// The queue of any epoch, which is made on demand.
    fn queue(&self, epoch: u64) -> Arc<PendingChanges> {
        let new = || PendingChanges::new(epoch, &self.node, None);
        Arc::clone(self.by_epoch.lock().entry(epoch).or_insert_with(new))
    }

    /// Begins to count the changes of an epoch, for the output gate.
    ///
    /// # Errors
    /// The file of the counters cannot be made.
    pub fn open(&self, epoch: u64) -> io::Result<Arc<PendingChanges>> {
        let mut all = self.by_epoch.lock();
        let changes =
            all.entry(epoch).or_insert_with(|| PendingChanges::new(epoch, &self.node, None));
        if !changes.is_counted() {
            let file = CountersFile::create(&counters_path(&self.socket, epoch))?;
            changes.begin_counting(Some(file));
        }
        Ok(Arc::clone(changes))
    }

    /// Like [`Self::of`], for an epoch whose counters may have been removed beneath its guard.
    pub fn of_any(&self, epoch: u64) -> Arc<PendingChanges> {
        let changes = self.queue(epoch);
        changes.begin_counting(None);
        changes
    }

    /// Whether this daemon has found the pending commits of that epoch, as it does unless the machine was rebooted.
    pub fn has_inherited(&self, epoch: u64) -> bool {
        self.inherited_epochs.contains(&epoch)
    }

    pub fn is_granted(&self, epoch: u64) -> bool {
        self.node.is_granted(epoch)
    }

    pub fn has_ended(&self, epoch: u64) -> bool {
        self.node.has_ended(epoch)
    }

    /// Blocks.
    pub(crate) fn inherit(&self, by_epoch: &BTreeMap<u64, Vec<Inherited>>) {
        for (epoch, inherited) in by_epoch {
            self.of_any(*epoch).inherit(inherited);
        }
    }

    /// Drops what belongs to epochs that have ended.
    pub(crate) fn forget_ended(&self) {
        for changes in self.all() {
            if self.has_ended(changes.epoch()) && changes.age().is_none() {
                changes.remove_counters();
                self.by_epoch.lock().remove(&changes.epoch());
            }
        }
    }

    /// Where a commit of this size goes, if it may be pending.
    pub(crate) fn admitting(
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

    /// `None` stands for all databases.
    pub fn suspend(&self, database: Option<&DatabaseName>) -> Suspension {
        self.suspensions.lock().push(database.cloned());
        Suspension { all: Arc::clone(&self.suspensions), database: database.cloned() }
    }

    /// Sends the commits that a change at this path must not overtake (Rule 201). In the directory of an application these
    /// are its own, and elsewhere all. The future says whether they were committed. Returns `None` if there are none.
    pub fn commit_before(&self, path: &[u8]) -> Option<BoxFuture<'static, bool>> {
        let mut all = self.all();
        if all.is_empty() {
            return None;
        }
        let applications = Arc::clone(&self.node.applications.borrow());
        if let Some((_, owner)) = applications.owner_of(path) {
            let directory = owner.options.directory.as_bytes();
            all.retain(|it| {
                it.has_commit_in(|name| is_within(name.as_str().as_bytes(), directory))
            });
        }
        let waits: Vec<_> =
            all.iter().filter_map(|changes| changes.want(u64::MAX, Waiter::Operation)).collect();
        (!waits.is_empty()).then(|| join_all(waits).map(|all| !all.contains(&false)).boxed())
    }

    /// The uncommitted records that a change at this path must not overtake (Rule 134), each with its directory. In the
    /// directory of an application these are its own, and elsewhere all.
    fn records_with_directories(&self, path: &[u8]) -> Vec<(String, UncommittedRecords)> {
        let mut all = self.node.records().map_or_default(|store| store.uncommitted());
        if !all.is_empty() && self.node.applications.borrow().owner_of(path).is_some() {
            all.retain(|(directory, _)| is_within(path, directory.as_bytes()));
        }
        all
    }

    /// The uncommitted records that a sync of this path has to wait for.
    pub fn records_before(&self, path: &[u8]) -> Vec<UncommittedRecords> {
        self.records_with_directories(path).into_iter().map(|(_, records)| records).collect()
    }

    /// Whether a call has returned whose record a COMMIT of this database must not overtake.
    pub(crate) fn has_records_before(&self, database: &DatabaseName) -> bool {
        self.records_before(database.as_str().as_bytes()).iter().any(|it| it.age.is_some())
    }

    /// Returns the batch that a COMMIT of this database takes along in its own entry, or else the records that it has to
    /// wait for. It takes along only those of its own application. file-before-row does not depend on their announcement,
    /// so the COMMIT does not wait for that.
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
                let announced = self.node.records().and_then(|it| it.announce_batch(own.epoch));
                Ok(announced.map(|announced| announced.batch))
            }
            _ => Err(earlier.into_iter().map(|(_, records)| records).collect()),
        }
    }

    /// Makes sure that the records of this epoch are sent in time, although no call waits for them.
    pub fn send_records_soon(&self, epoch: u64) {
        self.queue(epoch).send_records_soon();
    }

    /// Sends these records at once. The future says whether all of them are committed or set aside.
    pub(crate) fn want_records(&self, all: &[UncommittedRecords]) -> BoxFuture<'static, bool> {
        let waits = all.iter().map(|it| self.queue(it.epoch).want_record(it.last_number));
        join_all(waits).map(|all| !all.contains(&false)).boxed()
    }

    /// For how long the oldest commit has been pending.
    pub fn age(&self) -> Option<Duration> {
        self.all().iter().filter_map(|changes| changes.age()).max()
    }

    /// The databases of the applications whose oldest commit has been pending for this long.
    pub fn overdue(&self, age: Duration) -> Vec<String> {
        let overdue = self.all().into_iter().filter(|changes| changes.age() >= Some(age));
        overdue.flat_map(|changes| changes.database_names()).map(|name| name.to_string()).collect()
    }

    /// The bundles that wait for their verdict, although their epoch is not among these.
    pub(crate) fn sent_outside(&self, is_granted: impl Fn(u64) -> bool) -> Vec<TransactionId> {
        let outside = self.all().into_iter().filter(|changes| !is_granted(changes.epoch()));
        outside.filter_map(|changes| changes.sent_id()).collect()
    }

    /// Makes the pending commits survive a power loss. Blocks.
    pub fn keep(&self) {
        self.all().iter().for_each(|changes| changes.keep());
    }
}
