//! [`PendingChanges`], the write-behind queue of one application. It brings changes to the Raft log after their calls
//! have returned.
//!
//! Take a web application that stores an upload, inserts a row, and answers its client. With write-behind, neither the
//! file operation nor the COMMIT waits for a quorum. Only the answer to the client does:
//!
//! 1. The file operation makes a *record*, a description of the change ([`PendingChanges::add_record`]). The COMMIT
//!    leaves its frames in the WAL, and is *pending* ([`PendingChanges::add_commit`]). Each gets a change number.
//! 2. Both go to the log as one entry, a *bundle*. Once the log accepts it, they are *settled*.
//! 3. Until then, the application's supervisor holds the answer back in its *output gate*, so that no client hears of
//!    a change that is then lost. The supervisor reads two counters from a shared file: the number of the newest
//!    change, and that of the last settled one.
//!
//! This file has the queue's state, step 1 and the counters. [`sending`] does step 2, and [`waiting`] serves step 3.
//! [`local_sync`] protects the changes during an outage, and [`inherit`] takes them over after a restart.
//!
//! # Rules
//! - **Write-behind is bounded.** A commit waits for the log's answer if an earlier one has been pending for 100 ms, or
//!   if its bundle would be too large for a log entry (the setting `raft.staged_above`). Without this, a partitioned
//!   node acknowledges seconds of work. [`PendingChanges::admits`] asks [`Pending`] for this decision.

mod flushing;
mod inherit;
mod local_sync;
mod sending;
mod waiting;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;

pub use self::inherit::InheritedCommits;
pub use self::waiting::Unsettled;
use super::draft_writes::DraftWrites;
use super::ports::{NodeContext, PendingDatabase};
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::pending::{Frames, Pending, Progress};
use litefs_py_mesh::output_gate::CountersWriter;
use litefs_py_store::DiskMutex;

/// Whether an output gate depends on the change numbers, and where it reads them.
enum Counting {
    /// The application runs without write-behind. It has no output gate, and the queue only sends its records.
    Off,
    /// The supervisor reads the counters from this file.
    InFile(CountersWriter),
    /// The supervisor runs already, and its file of counters is gone. It cannot read the numbers, so it has to wait for
    /// all changes.
    InMemory,
}

/// What the queue's mutex guards.
struct State {
    /// The pure state machine with the change numbers, the frames of the pending commits, and the rules when to send.
    pending: Pending,
    /// The change numbers of the writes to open files that are not settled yet ([`PendingChanges::add_draft_write`]).
    draft_writes: DraftWrites,
    /// The databases that have pending commits.
    databases: BTreeMap<DatabaseName, Weak<dyn PendingDatabase>>,
    counting: Counting,
    /// Commits may be pending, because the supervisor uses the output gate and the application has
    /// `--write-behind=all`.
    takes_commits: bool,
    /// When the earliest timer will call [`PendingChanges::send_if_due`] again, as a time since the node's start.
    timer: Option<Duration>,
    /// The id of the bundle that is sent, and that the log has neither accepted nor refused yet.
    sent_id: Option<TransactionId>,
}

/// The queue of one application's changes in one *epoch*, a period in which this node has the right to run the
/// application. When the epoch ends, the log refuses its remaining changes.
///
/// # Life cycle
///
/// [`super::PendingQueues`] makes it for the first record or the output gate of an epoch, or when the previous daemon has
/// left one. It is dropped when the epoch has ended and no commit is pending.
///
/// # Invariants
///
/// - The counters include a change before anybody can see the change.
/// - The databases learn whether the log has accepted a bundle before those who wait for it.
pub struct PendingChanges {
    epoch: u64,
    context: Arc<NodeContext>,
    /// The holder of this mutex may use the disk, so a thread that waits long for it hands its async tasks to another.
    state: DiskMutex<State>,
    /// Tells those who wait how far the commits and the records have come.
    progress: watch::Sender<Progress>,
}

impl PendingChanges {
    /// Creates the queue. With the previous daemon's `counters`, the numbering continues from those.
    pub(super) fn new(
        epoch: u64,
        context: &Arc<NodeContext>,
        counters: Option<CountersWriter>,
    ) -> Arc<Self> {
        // `made` is the file's name for the number of the newest change.
        let (newest, settled) = counters
            .as_ref()
            .map_or((0, 0), |file| (file.counters.made(), file.counters.settled()));
        let pending = Pending::resume(newest, settled);
        let progress = watch::Sender::new(pending.progress());
        let state = State {
            pending,
            draft_writes: DraftWrites::resume(newest, settled),
            databases: BTreeMap::new(),
            counting: counters.map_or(Counting::Off, Counting::InFile),
            takes_commits: false,
            timer: None,
            sent_id: None,
        };
        Arc::new(Self {
            epoch,
            context: Arc::clone(context),
            state: DiskMutex::new(state),
            progress,
        })
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    fn now(&self) -> Duration {
        self.context.started.elapsed()
    }

    /// The largest size of a bundle, which has to fit into its log entry.
    fn bytes_max(&self) -> u64 {
        self.context.settings.current().staged_above
    }

    /// Runs `work` on the locked state, and then calls [`Self::send_and_notify`].
    fn update<T>(self: &Arc<Self>, work: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.state.lock();
        let value = work(state);
        self.send_and_notify(state);
        value
    }

    /// Updates the shared counters, sends what is due, and wakes those who wait for progress.
    fn send_and_notify(self: &Arc<Self>, state: &mut State) {
        state.share_counters();
        self.send_if_due(state);
        let progress = state.pending.progress();
        self.progress.send_if_modified(|last| std::mem::replace(last, progress) != progress);
    }

    /// Whether the changes are counted for an output gate.
    pub(super) fn is_counted(&self) -> bool {
        !matches!(self.state.lock().counting, Counting::Off)
    }

    /// Begins to count the changes for an output gate, unless they are counted already. The supervisor reads the
    /// counters from `file`. With `None`, they exist only in memory.
    pub(super) fn begin_counting(&self, file: Option<CountersWriter>) {
        let counting = &mut self.state.lock().counting;
        if matches!(counting, Counting::Off) {
            *counting = file.map_or(Counting::InMemory, Counting::InFile);
        }
    }

    /// The id of the file of counters. The supervisor compares it with the id of the file that it has mapped.
    pub fn counters_id(&self) -> Option<u32> {
        self.state.lock().counters().map(|file| file.counters.id())
    }

    /// Lets the application's commits be pending from now on.
    pub fn allow_commits(&self) {
        self.state.lock().takes_commits = true;
    }

    /// Whether the log has refused a bundle, so that no later commit of this epoch will be committed.
    pub fn is_refused(&self) -> bool {
        self.progress.borrow().is_refused
    }

    /// Whether a commit of this size may be pending.
    pub(crate) fn admits(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.takes_commits && state.pending.admits(bytes, self.bytes_max(), self.now())
    }

    /// Adds a commit whose frames are in the WAL. Returns false if a bundle was refused since [`Self::admits`], so that
    /// this commit is lost too.
    pub(crate) fn add_commit(
        self: &Arc<Self>,
        name: &DatabaseName,
        database: Weak<dyn PendingDatabase>,
        frames: Frames,
    ) -> bool {
        self.update(|state| {
            if state.pending.progress().is_refused {
                return false;
            }
            state.pending.add_commit(name, frames, self.now());
            if !state.databases.contains_key(name) {
                state.databases.insert(name.clone(), database);
            }
            true
        })
    }

    /// Gives a record its change number, and calls `store_record` to make it. That runs under the queue's lock, so that
    /// records and commits keep their order. Its argument says whether a commit is pending before the record.
    ///
    /// Unlike [`Self::add_commit`], this needs no [`Self::update`]: it starts no bundle, and changes no [`Progress`].
    pub(crate) fn add_record<T>(&self, store_record: impl FnOnce(bool) -> T) -> T {
        let state = &mut *self.state.lock();
        state.pending.note_file_change();
        state.share_counters();
        store_record(state.pending.has_commits())
    }

    /// Gives a change number to a write to a file that is still open. The bytes stay in the file's *draft* on this
    /// node, so there is nothing to send yet. When the output gate waits for them, the draft is turned into records or
    /// a transaction.
    pub(crate) fn add_draft_write(&self) {
        let state = &mut *self.state.lock();
        state.pending.note_file_change();
        state.draft_writes.add(state.pending.newest_change());
        state.share_counters();
    }

    /// The id of the bundle that waits for the log's answer, if there is one.
    pub(super) fn sent_id(&self) -> Option<TransactionId> {
        self.state.lock().sent_id
    }

    /// For how long the oldest commit has been pending, or `None` if none is.
    pub(super) fn age(&self) -> Option<Duration> {
        self.state.lock().pending.age(self.now())
    }

    /// Whether any commit is pending.
    pub(super) fn has_commits(&self) -> bool {
        self.age().is_some()
    }

    /// The databases that have pending commits.
    pub(super) fn database_names(&self) -> Vec<DatabaseName> {
        self.state.lock().databases.keys().cloned().collect()
    }

    /// Whether one of the databases with pending commits has a name that `matches`.
    pub(super) fn has_commit_in(&self, matches: impl Fn(&DatabaseName) -> bool) -> bool {
        self.state.lock().databases.keys().any(matches)
    }

    /// Deletes the file of the counters.
    pub(super) fn remove_counters(&self) {
        if let Some(file) = self.state.lock().counters() {
            file.remove();
        }
    }
}

impl State {
    /// The change number up to which a quorum has all commits, records and writes to open files.
    fn settled(&self) -> u64 {
        self.pending.progress().changes_settled_up_to.min(self.draft_writes.settled())
    }

    fn counters(&self) -> Option<&CountersWriter> {
        match &self.counting {
            Counting::InFile(file) => Some(file),
            Counting::Off | Counting::InMemory => None,
        }
    }

    /// Writes the numbers of the newest and the last settled change into the file that the supervisor reads.
    fn share_counters(&self) {
        if let Some(counters) = self.counters() {
            counters.set(self.pending.newest_change(), self.settled());
        }
    }
}
