//! [`PendingChanges`], the write-behind queue of one application. It brings changes to the Raft log after their calls
//! have returned.
//!
//! Take a web application that stores an upload, inserts a row, and answers its client. With write-behind, neither the
//! file operation nor the COMMIT waits for a quorum. Only the answer to the client does:
//!
//! 1. The file operation makes a *record*, a description of the change, which a [`RecordStore`] keeps. The COMMIT
//!    leaves its frames in the WAL, as a *pending commit*. [`PendingChanges::add_record`] and
//!    [`PendingChanges::add_commit`] give each change the next *change number*.
//! 2. [`PendingChanges::send_if_due`] proposes all pending commits and records as one log entry, a *bundle*. Only one
//!    bundle is on its way at a time. Records go alone if no commit is pending. The pure state machine [`Pending`] says
//!    when to send, and this file has the timers, proposals and waits around it.
//! 3. The log accepts or refuses the bundle as a whole, which is its *verdict* ([`PendingChanges::on_bundle_event`]).
//!    A change that a quorum has accepted is *settled*.
//! 4. Meanwhile, the application's supervisor process holds the answer back in its [`OutputGate`], until all earlier
//!    changes are settled ([`PendingChanges::settle`]). So no client hears of a change that is then lost. The
//!    supervisor reads two counters from a shared file: the number of the newest change, and that of the last settled
//!    one.
//!
//! A queue serves one *epoch*, which is one period in which this node has the right (the *grant*) to run the
//! application. When the epoch ends, the log refuses its remaining changes.
//!
//! # Rules
//! - **Write-behind is bounded.** A commit waits for its verdict if an earlier one has been pending for 100 ms, or if
//!   its bundle would exceed the setting `raft.staged_above`. Without this, a partitioned node acknowledges seconds of
//!   work.
//! - **A restart asks before it sends.** A restarted daemon finds the pending commits in the state that the previous
//!   one has stored. It asks for the verdict on the last bundle before it sends anything again. Without this, a crash
//!   of the daemon loses commits that have returned, or commits them twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, join};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, sleep_until};

use super::draft_writes::DraftWrites;
use super::ports::{
    AnnouncedBatch, BATCH_BYTES_MAX, BundlePart, NodeContext, PendingDatabase, RecordStore,
};
use crate::consensus::propose::{Event, OnEvent};
use crate::consensus::wait_limit::WaitLimit;
use litefs_py_base::{DatabaseName, EntryId, TransactionId, panics};
use litefs_py_logic::cluster::{Batch, Command, Refusal, Verdict};
use litefs_py_logic::pending::{Frames, Pending, Progress, SEND_DELAY, UncommittedRecords, Waiter};
use litefs_py_mesh::output_gate::{CountersFile, OutputGate};
use litefs_py_store::DiskMutex;

/// Changes that have no verdict after this time are synced to this node's disk, so that a power loss during an outage
/// of the cluster does not destroy them.
const LOCAL_SYNC_DELAY: Duration = Duration::from_secs(1);

/// The pause before the output gate tries again, after an attempt to settle the changes has failed.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Stands for the number of a bundle's last record, if the bundle has no records or they are not known.
const NO_RECORD: i64 = 0;

/// Why a quorum does not have the changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unsettled {
    #[error("no quorum has the application's last changes yet")]
    NotYet,
    #[error("what the application has written to an open file cannot be stored yet")]
    Unpublished,
    #[error("the application's last changes are lost, because its grant has ended")]
    Lost,
}

/// The pending commits that the previous daemon has left in one database.
pub struct InheritedCommits {
    pub name: DatabaseName,
    pub database: Weak<dyn PendingDatabase>,
    /// The frames of all pending commits.
    pub frames: Frames,
    /// The id of the last bundle that was proposed, and this database's frames in it. Later frames were not sent yet.
    pub sent: Option<(TransactionId, Frames)>,
}

impl InheritedCommits {
    /// This database's frames in the bundle `bundle_id`, or `None` if it was not part of that bundle.
    fn frames_in_bundle(&self, bundle_id: Option<TransactionId>) -> Option<&Frames> {
        let (id, frames) = self.sent.as_ref()?;
        (Some(*id) == bundle_id).then_some(frames)
    }
}

/// The encoded transactions of a bundle, each with the database that gets the verdict.
type BundleParts = Vec<(Arc<dyn PendingDatabase>, BundlePart)>;

/// Whether an output gate depends on the change numbers, and where it reads them.
enum Counting {
    /// The application runs without write-behind. It has no output gate, and the queue only sends its records.
    Off,
    /// The supervisor reads the counters from this file.
    Shared(CountersFile),
    /// The changes are counted only in memory, because the file was removed while the supervisor was running.
    Private,
}

/// What the queue's mutex guards.
struct State {
    /// The change numbers, the frames of the pending commits, and the decision when to send them.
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
    /// The id of the bundle that waits for its verdict.
    sent_id: Option<TransactionId>,
}

/// The queue of one application's changes in one epoch.
///
/// # Life cycle
///
/// [`super::AllPending`] makes it for the first record or the output gate of an epoch, or when the previous daemon has
/// left one. It is dropped when the epoch has ended and no commit is pending.
///
/// # Two kinds of numbers
///
/// A *change number* (`u64`) is given by this queue to each commit, record and write, and is what the output gate sees.
/// A *record number* (`i64`) is given to each record by the [`RecordStore`], and is used only to send and wait for
/// records.
///
/// # Invariants
///
/// - The counters include a change before anybody can see the change.
/// - The databases learn of a verdict before those who wait for it.
pub struct PendingChanges {
    epoch: u64,
    context: Arc<NodeContext>,
    state: DiskMutex<State>,
    /// Tells those who wait how far the commits and the records have come.
    progress: watch::Sender<Progress>,
}

impl PendingChanges {
    /// Creates the queue. With the previous daemon's `counters`, the numbering continues from those.
    pub(super) fn new(
        epoch: u64,
        context: &Arc<NodeContext>,
        counters: Option<CountersFile>,
    ) -> Arc<Self> {
        let (newest, settled) = counters
            .as_ref()
            .map_or((0, 0), |file| (file.counters.made(), file.counters.settled()));
        let pending = Pending::resume(newest, settled);
        let progress = watch::Sender::new(pending.progress());
        let state = State {
            pending,
            draft_writes: DraftWrites::resume(newest, settled),
            databases: BTreeMap::new(),
            counting: counters.map_or(Counting::Off, Counting::Shared),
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
    pub(super) fn begin_counting(&self, file: Option<CountersFile>) {
        let counting = &mut self.state.lock().counting;
        if matches!(counting, Counting::Off) {
            *counting = file.map_or(Counting::Private, Counting::Shared);
        }
    }

    /// The id of the file of counters. The supervisor compares it with the id of the file that it has mapped.
    pub fn gate_id(&self) -> Option<u32> {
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
    pub(crate) fn add_record<T>(&self, store_record: impl FnOnce(bool) -> T) -> T {
        let state = &mut *self.state.lock();
        state.pending.add_record();
        state.share_counters();
        store_record(state.pending.has_commits())
    }

    /// Gives a change number to a write to a file that is still open.
    ///
    /// Such writes collect in the file's *draft* on this node, and are in no bundle. They become records only when the
    /// draft is *published*, which [`Self::settle`] does if the output gate waits for them.
    pub(crate) fn add_draft_write(&self) {
        let state = &mut *self.state.lock();
        // Despite its name, this only takes the next change number.
        state.pending.add_record();
        state.draft_writes.add(state.pending.newest_change());
        state.share_counters();
    }

    /// Takes over the commits of the previous daemon, and asks the log for the verdict on those that it has sent. Call
    /// it before the log is replayed. It blocks the thread.
    pub(super) fn inherit(self: &Arc<Self>, inherited: &[InheritedCommits]) {
        // Each database stores the id of the last bundle that it was part of. A new bundle is proposed only when the
        // previous one is over, so only the highest id can still be undecided. Frames under a lower id count as unsent.
        let sent_id = inherited.iter().filter_map(|commits| Some(commits.sent.as_ref()?.0)).max();
        let bundle_frames = self.update(|state| {
            // First rebuild the bundle that was sent.
            for commits in inherited {
                state.databases.insert(commits.name.clone(), Weak::clone(&commits.database));
                if let Some(frames) = commits.frames_in_bundle(sent_id) {
                    state.pending.add_sent_commit(&commits.name, frames.clone(), self.now());
                }
            }
            // Then add the frames that follow that bundle in each database, which go into the next one.
            for commits in inherited {
                let last_sent_frame =
                    commits.frames_in_bundle(sent_id).map_or(0, |frames| frames.tip.frame);
                if last_sent_frame < commits.frames.tip.frame {
                    let mut unsent = commits.frames.clone();
                    unsent.latest.retain(|_page, frame| *frame > last_sent_frame);
                    state.pending.add_commit(&commits.name, unsent, self.now());
                }
            }
            state.sent_id = sent_id;
            state.sent_frames()
        });
        let Some(id) = sent_id else { return };
        let Some(parts) = build_parts(bundle_frames) else { return self.refuse() };
        // The bundle is not proposed again. The proposer's `settle` only asks the log what has become of this id.
        let on_event = self.on_bundle_event(Arc::new(parts), NO_RECORD);
        let no_single_database = None;
        self.context.proposer.ask_for_old_verdict(
            id,
            no_single_database,
            WaitLimit::NONE,
            on_event,
        );
    }

    /// Sends what is due now, or sets the timer for it.
    fn send_if_due(self: &Arc<Self>, state: &mut State) {
        let now = self.now();
        let due = match self.context.records() {
            // No commit is pending, and no records are on their way.
            Some(store) if state.pending.may_send_records() => {
                self.send_records_if_due(state, &*store, now)
            }
            Some(store) => self.send_bundle_if_due(state, &*store, now),
            // Just after the node's start, there is no record store yet. A bundle needs its records, so it is tried
            // again later.
            None => state.pending.due(self.bytes_max()).map(|_| now + SEND_DELAY),
        };
        let Some(due) = due else { return };
        if state.timer.is_none_or(|timer| due < timer) {
            state.timer = Some(due);
            let this = Arc::clone(self);
            self.context.runtime.spawn(async move {
                sleep_until(this.context.started + due).await;
                // `update` calls `send_if_due` again. The field is cleared unless an earlier timer has replaced this
                // one.
                this.update(|state| state.timer.take_if(|timer| *timer == due));
            });
        }
    }

    /// Sends the unsent commits with all records as a bundle, if that is due. Returns the time at which it will be due,
    /// or `None` if no timer is needed.
    fn send_bundle_if_due(
        self: &Arc<Self>,
        state: &mut State,
        store: &dyn RecordStore,
        now: Duration,
    ) -> Option<Duration> {
        let due = state.pending.due(self.bytes_max())?;
        if due > now {
            return Some(due);
        }
        // This only marks the commits as sent. They are encoded and proposed on another thread below.
        state.pending.send(now);
        // A batch is all uncommitted records, in the form for the log. The queue's lock is held, so no change is added
        // between the two calls, and the bundle has all changes up to one moment.
        let batch = store.announce_batch(self.epoch).map(|announced| announced.batch);
        if batch.is_none() {
            // No record is uncommitted, so nobody has to go on waiting for one.
            state.pending.decide_all_records();
        }
        let (this, frames) = (Arc::clone(self), state.sent_frames());
        self.context
            .runtime
            .spawn_blocking(panics::watch(move || this.propose_bundle(frames, batch)));
        None
    }

    /// Like [`Self::send_bundle_if_due`], for records that go without a commit.
    fn send_records_if_due(
        self: &Arc<Self>,
        state: &mut State,
        store: &dyn RecordStore,
        now: Duration,
    ) -> Option<Duration> {
        let Some(records) = self.uncommitted_records(store) else {
            // No record is uncommitted, so nobody has to go on waiting for one.
            state.pending.decide_all_records();
            return None;
        };
        let due = state.pending.records_due(records, now)?;
        if due > now {
            return Some(due);
        }
        state.pending.send_records();
        // Large records get no batch, and `commit_records` takes its other way for them.
        let batch =
            if records.bytes <= BATCH_BYTES_MAX { store.announce_batch(self.epoch) } else { None };
        let last_record =
            batch.as_ref().map_or(records.last_number, |announced| announced.batch.last_number);
        let this = Arc::clone(self);
        self.context.runtime.spawn(async move {
            // The second branch never ends. It syncs the records to the local disk for as long as the first one waits.
            let is_finished = tokio::select! {
                biased;
                is_finished = this.commit_records(batch) => is_finished,
                () = this.sync_records_while(|_| true) => false,
            };
            if is_finished {
                this.update(|state| state.pending.finish_records(last_record));
            } else {
                // This wakes the waiting calls with a failure, and schedules a retry.
                this.update(|state| state.pending.fail_records(this.now()));
                this.sync_records().await;
            }
        });
        None
    }

    /// The summary of this epoch's uncommitted records, or `None` if there are none.
    fn uncommitted_records(&self, store: &dyn RecordStore) -> Option<UncommittedRecords> {
        let mut all = store.uncommitted().into_iter().map(|(_, records)| records);
        all.find(|records| records.epoch == self.epoch)
    }

    /// Commits this epoch's records without a bundle. Returns false if they are still uncommitted afterwards.
    ///
    /// It first proposes `batch`. If there is none or the log refuses it, the store *folds* the records: it commits
    /// them as an ordinary transaction of its database of directories and files. If the epoch has ended, that
    /// transaction moves their content to `lost+found`, which also counts as success here.
    async fn commit_records(&self, batch: Option<AnnouncedBatch>) -> bool {
        // A stopping node waits for the verdicts on all its proposals. So nothing is proposed during an outage, when no
        // verdict can come.
        self.context.proposer.contact.until_quorum_returns().await;
        if let Some(AnnouncedBatch { batch, announced }) = batch {
            let (sender, first_event) = oneshot::channel();
            let mut sender = Some(sender);
            let on_event = Box::new(move |_, event| {
                if let Some(sender) = sender.take() {
                    let _ = sender.send(event);
                }
            });
            let make_command = move |id| Command::Records { id, batch };
            let no_preparation = None;
            self.context.proposer.submit(no_preparation, make_command, WaitLimit::NONE, on_event);
            // `announced` ends when the other nodes know that the batch is coming, so that their readers wait for it.
            let (event, ()) = join(first_event, announced).await;
            if let Ok(Event::Verdict { verdict: Verdict::Accepted { .. }, .. }) = event {
                return true;
            }
        }
        let Some(store) = self.context.records() else { return false };
        store.fold().await
    }

    /// Encodes the frames, and proposes them with the batch as one bundle. It blocks the thread.
    fn propose_bundle(self: &Arc<Self>, frames: Vec<SentFrames>, batch: Option<Batch>) {
        let Some(parts) = build_parts(frames).map(Arc::new) else { return self.refuse() };
        let last_record = batch.as_ref().map_or(NO_RECORD, |batch| batch.last_number);
        let on_event = self.on_bundle_event(Arc::clone(&parts), last_record);
        let this = Arc::clone(self);
        // The proposer calls this with the bundle's id, before it sends anything.
        let register_and_make_command = move |id| {
            // Each database stores the id, so that a restarted daemon can ask for the verdict.
            parts.iter().for_each(|(database, part)| database.note_sent(id, part.tip));
            this.state.lock().sent_id = Some(id);
            this.sync_if_verdict_is_late(id);
            let commits = parts.iter().map(|(_, part)| part.commit(id)).collect();
            Command::Bundle { id, epoch: this.epoch, batch, commits }
        };
        let no_preparation = None;
        self.context.proposer.submit(
            no_preparation,
            register_and_make_command,
            WaitLimit::NONE,
            on_event,
        );
    }

    /// Returns the callback that handles the verdict on a bundle. `last_record` is the record number of the bundle's
    /// last record.
    fn on_bundle_event(self: &Arc<Self>, parts: Arc<BundleParts>, last_record: i64) -> OnEvent {
        let this = Arc::clone(self);
        Box::new(move |id, event| match event {
            Event::Verdict { verdict: Verdict::Accepted { index, .. }, entry, .. } => {
                for (database, part) in parts.iter() {
                    Arc::clone(database).accept(part, EntryId { index, ..entry });
                }
                this.update(|State { pending, databases, sent_id, .. }| {
                    *sent_id = None;
                    pending.accept(this.now());
                    pending.decide_records(last_record);
                    databases.retain(|name, _| pending.has_commits_of(name));
                });
            }
            // The bundle never reached the log, so its changes count as unsent again.
            Event::Verdict { verdict: Verdict::Refused(Refusal::Abandoned), .. }
            | Event::NotProposed => this.update(|state| {
                state.sent_id = None;
                state.pending.abandon();
            }),
            Event::Verdict { verdict: Verdict::Refused(reason), .. } => {
                tracing::warn!(epoch = this.epoch, %id, %reason, "commits that had returned are refused");
                this.refuse();
            }
            // A timeout is not final. The verdict follows.
            Event::TimedOut => {}
        })
    }

    /// Gives up all pending commits, which their databases then undo. The databases are told first, without the queue's
    /// lock, and then those who wait.
    fn refuse(self: &Arc<Self>) {
        let databases = {
            let state = &mut *self.state.lock();
            state.sent_id = None;
            state.pending.refuse();
            std::mem::take(&mut state.databases)
        };
        databases.values().filter_map(Weak::upgrade).for_each(PendingDatabase::refuse);
        self.send_and_notify(&mut self.state.lock());
    }

    /// Syncs the changes to this node's disk if the bundle `id` has no verdict after [`LOCAL_SYNC_DELAY`].
    fn sync_if_verdict_is_late(self: &Arc<Self>, id: TransactionId) {
        let this = Arc::clone(self);
        self.context.runtime.spawn(async move {
            sleep(LOCAL_SYNC_DELAY).await;
            if this.sent_id() == Some(id) {
                // One sync is enough for the commits, because no further ones become pending behind such an old bundle.
                // Further records can still be made.
                let queue = Arc::clone(&this);
                let _panicked = tokio::task::spawn_blocking(move || queue.sync_commits()).await;
                this.sync_records().await;
                this.sync_records_while(|state| state.sent_id == Some(id)).await;
            }
        });
    }

    /// Syncs the records to this node's disk once a second, for as long as `awaits_verdict` is true.
    async fn sync_records_while(&self, awaits_verdict: impl Fn(&State) -> bool) {
        loop {
            sleep(LOCAL_SYNC_DELAY).await;
            if !awaits_verdict(&self.state.lock()) {
                return;
            }
            self.sync_records().await;
        }
    }

    /// Syncs the records to this node's disk once.
    async fn sync_records(&self) {
        if let Some(store) = self.context.records() {
            let _panicked = tokio::task::spawn_blocking(move || store.sync_to_disk()).await;
        }
    }

    /// Syncs the pending commits to this node's disk, so that they survive a power loss. It blocks the thread.
    pub(super) fn sync_commits(&self) {
        let databases: Vec<_> = self.state.lock().databases.values().cloned().collect();
        databases.iter().filter_map(Weak::upgrade).for_each(|database| database.sync_to_disk());
    }

    /// The id of the bundle that waits for its verdict, if there is one.
    pub(super) fn sent_id(&self) -> Option<TransactionId> {
        self.state.lock().sent_id
    }

    /// For how long the oldest commit has been pending, or `None` if none is.
    pub(super) fn age(&self) -> Option<Duration> {
        self.state.lock().pending.age(self.now())
    }

    /// The databases that have pending commits.
    pub(super) fn database_names(&self) -> Vec<DatabaseName> {
        self.state.lock().databases.keys().cloned().collect()
    }

    /// Whether one of the databases with pending commits has a name that `matches`.
    pub(super) fn has_commit_in(&self, matches: impl Fn(&DatabaseName) -> bool) -> bool {
        self.state.lock().databases.keys().any(matches)
    }

    /// Sends the commits up to `change_number` without the usual delay. The future says whether they were committed.
    /// Returns `None` if none of them is pending.
    ///
    /// `waiter` decides how soon they go. For an `Operation`, such as a sync that may hold a lock, they go at once. For
    /// an `Answer` that the output gate holds, the bundle may wait a moment for the commits of other clients.
    pub(super) fn flush_commits(
        self: &Arc<Self>,
        change_number: u64,
        waiter: Waiter,
    ) -> Option<BoxFuture<'static, bool>> {
        // This is the change number of the last commit in the bundle that has to be accepted.
        let last_commit = self.update(|state| state.pending.want(change_number, waiter))?;
        let mut progress = self.progress.subscribe();
        Some(Box::pin(async move {
            let is_committed = |progress: &Progress| progress.committed >= last_commit;
            let outcome =
                progress.wait_for(|progress| is_committed(progress) || progress.is_refused).await;
            outcome.is_ok_and(|progress| is_committed(&progress))
        }))
    }

    /// Makes sure that the records so far are sent in time, although no call waits for them.
    pub(super) fn send_records_soon(self: &Arc<Self>) {
        let state = &mut *self.state.lock();
        // If a timer is set, it will find the new records.
        if state.timer.is_none() {
            self.send_and_notify(state);
        }
    }

    /// Sends the records up to `record_number` without the usual delay. The future returns true when they are
    /// *decided*: committed, or moved to `lost+found`. It returns false when an attempt has failed, and they are sent
    /// again later.
    pub(super) fn flush_records(self: &Arc<Self>, record_number: i64) -> BoxFuture<'static, bool> {
        let earlier_failures = self.update(|state| {
            state.pending.want_record(record_number);
            state.pending.progress().record_failures
        });
        let mut progress = self.progress.subscribe();
        Box::pin(async move {
            let is_decided = |progress: &Progress| progress.decided_record >= record_number;
            let is_over = |progress: &Progress| {
                is_decided(progress) || progress.record_failures > earlier_failures
            };
            progress.wait_for(is_over).await.is_ok_and(|progress| is_decided(&progress))
        })
    }

    /// Sends all changes up to `change_number`, and waits until a quorum has them. Returns the number of the last
    /// settled change, which may be higher.
    ///
    /// # Errors
    /// The changes cannot be committed now, or some of them are lost.
    pub async fn settle(self: &Arc<Self>, change_number: u64) -> Result<u64, Unsettled> {
        let includes_draft_writes = self.state.lock().draft_writes.settled() < change_number;
        if includes_draft_writes {
            let newest_before_publishing = self.made();
            self.publish_drafts().await?;
            // Publishing has turned the writes into records with new change numbers, so the wait has to include those.
            self.commit_up_to(self.made()).await?;
            self.update(|state| state.draft_writes.settle(newest_before_publishing));
        } else {
            self.commit_up_to(change_number).await?;
        }
        Ok(self.settled())
    }

    /// Like [`Self::settle`], for all changes so far. It does not rely on the change numbers, so it also serves a
    /// supervisor whose file of counters was removed.
    ///
    /// # Errors
    /// As for [`Self::settle`].
    pub async fn settle_all(self: &Arc<Self>) -> Result<(), Unsettled> {
        self.publish_drafts().await?;
        self.commit_all().await
    }

    /// Turns all writes to open files in the application's directory into records or transactions.
    async fn publish_drafts(&self) -> Result<(), Unsettled> {
        let is_published = match (self.context.drafts(), self.context.directory_of(self.epoch)) {
            (Some(drafts), Some(directory)) => drafts.publish_drafts(directory).await,
            _ => false,
        };
        // After the epoch's end, its drafts go to `lost+found`. Publishing then finds nothing to do and succeeds,
        // although the writes are lost. So the epoch is checked first.
        if self.context.has_ended(self.epoch) {
            Err(Unsettled::Lost)
        } else if is_published {
            Ok(())
        } else {
            Err(Unsettled::Unpublished)
        }
    }

    /// Sends the commits and records up to `change_number`, and returns when a quorum has them. Drafts are not
    /// included.
    async fn commit_up_to(self: &Arc<Self>, change_number: u64) -> Result<(), Unsettled> {
        let is_settled = || self.progress.borrow().settled >= change_number;
        // Usually one bundle settles everything, because it takes the records along.
        if !is_settled()
            && let Some(committed) = self.flush_commits(change_number, Waiter::Answer)
        {
            committed.await;
        }
        // Otherwise there are records without a bundle, or the bundle was refused. `commit_all` handles both.
        if is_settled() { Ok(()) } else { self.commit_all().await }
    }

    /// Sends all commits and records so far, and returns when a quorum has them. Drafts are not included.
    async fn commit_all(self: &Arc<Self>) -> Result<(), Unsettled> {
        let newest_change = self.made();
        if let Some(committed) = self.flush_commits(newest_change, Waiter::Operation) {
            // A refusal is noticed below.
            committed.await;
        }
        let store = self.context.records().ok_or(Unsettled::NotYet)?;
        let records = self.uncommitted_records(&*store);
        drop(store);
        let are_records_decided = match records {
            Some(records) => self.flush_records(records.last_number).await,
            None => true,
        };
        // After the epoch's end, records also disappear by going to `lost+found`. So they are known to be committed
        // only if the grant still exists.
        if self.is_refused() || self.context.has_ended(self.epoch) {
            return Err(Unsettled::Lost);
        }
        // A grant that has not ended can still be missing, because this node has not applied its entry yet.
        if !are_records_decided || !self.context.is_granted(self.epoch) {
            return Err(Unsettled::NotYet);
        }
        self.update(|state| state.pending.settle(newest_change));
        Ok(())
    }

    /// Deletes the file of the counters.
    pub(super) fn remove_counters(&self) {
        if let Some(file) = self.state.lock().counters() {
            file.remove();
        }
    }
}

/// The frames that one database has in the bundle that is being sent.
struct SentFrames {
    /// It is `None` if the queue no longer knows the database.
    database: Option<Weak<dyn PendingDatabase>>,
    frames: Frames,
}

impl State {
    /// The change number up to which a quorum has all commits, records and writes to open files.
    fn settled(&self) -> u64 {
        self.pending.progress().settled.min(self.draft_writes.settled())
    }

    fn counters(&self) -> Option<&CountersFile> {
        match &self.counting {
            Counting::Shared(file) => Some(file),
            Counting::Off | Counting::Private => None,
        }
    }

    /// Writes the numbers of the newest and the last settled change into the file that the supervisor reads.
    fn share_counters(&self) {
        if let Some(counters) = self.counters() {
            counters.set(self.pending.newest_change(), self.settled());
        }
    }

    /// Each database's frames in the bundle that is marked as sent.
    fn sent_frames(&self) -> Vec<SentFrames> {
        let sent = self.pending.sent().into_iter().flat_map(|bundle| &bundle.databases);
        sent.map(|(name, frames)| SentFrames {
            database: self.databases.get(name).cloned(),
            frames: frames.clone(),
        })
        .collect()
    }
}

/// Encodes each database's frames as a transaction. Returns `None` if one of the databases is gone. It blocks the
/// thread.
fn build_parts(frames: Vec<SentFrames>) -> Option<BundleParts> {
    let part = |SentFrames { database, frames }| {
        let database = database?.upgrade()?;
        database.build_part(&frames).map(|part| (database, part))
    };
    frames.into_iter().map(part).collect()
}

impl OutputGate for PendingChanges {
    /// The number of the newest change.
    fn made(&self) -> u64 {
        self.state.lock().pending.newest_change()
    }

    fn settled(&self) -> u64 {
        self.state.lock().settled()
    }

    /// Repeats [`PendingChanges::settle`] until it succeeds. Returns false if the changes are lost.
    fn until_settled(self: Arc<Self>, change_number: u64) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            loop {
                match self.settle(change_number).await {
                    Err(Unsettled::NotYet | Unsettled::Unpublished) => sleep(RETRY_DELAY).await,
                    outcome => return outcome.is_ok(),
                }
            }
        })
    }
}
