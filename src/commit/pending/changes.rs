//! [`PendingChanges`], the queue that brings one application's changes to the Raft log after its calls have returned.
//!
//! There is one queue for each *epoch*, a period in which this node has the right (the *grant*) to run the application.
//! It numbers three kinds of changes in the order in which they are made:
//!
//! - *Pending commits* are SQLite transactions that write-behind has answered early. Their frames are in the WAL.
//! - *Records* describe changes of ordinary files, and are kept by a [`RecordStore`]. They are sent as a *batch*, or
//!   else *folded*: committed as a transaction of the internal database of directories and files.
//! - *Draft writes* are writes to files that are still open. They become records when the draft is *published*.
//!
//! One proposal at a time is on its way. It is a *bundle*, which has one transaction for each database and the batch,
//! or a batch alone. The log accepts or refuses it as a whole, which is its *verdict*. [`Pending`] is the pure state
//! machine that says when to send, and this file has the timers, the proposals and the waits around it.
//!
//! A change is *settled* when a quorum has it. The application's supervisor, the *guard*, has an [`OutputGate`] that
//! holds the application's network output until all earlier changes are settled, so that no client hears of a change
//! that is then lost. It reads two counters from a shared file: the last change that was made, and the last that is
//! settled.
//!
//! # Rules
//! - **Write-behind is bounded.** A commit waits for its verdict if an earlier one has been pending for 100 ms, or if
//!   its bundle would exceed `raft.staged_above`. Without this, a partitioned node acknowledges seconds of work.
//! - **A restart asks before it sends.** A restarted daemon finds the pending commits in each database's restart
//!   record. It asks for the verdict on the bundle that was sent before it sends anything again. Without this, a crash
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

/// Changes that have no verdict after this time are synced to this node's disk.
const OVERDUE_TIME: Duration = Duration::from_secs(1);

/// The pause before the output gate tries again to commit the records.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Why changes are not on a quorum.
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
    /// The id and the frames of the earlier ones among them, if those were proposed.
    pub sent: Option<(TransactionId, Frames)>,
}

/// The encoded transactions of a bundle, each with the database that gets the verdict.
type BundleParts = Vec<(Arc<dyn PendingDatabase>, BundlePart)>;

/// Whether records and writes to open files are counted for an output gate.
enum Counting {
    /// The application has no gate, and so no pending commits.
    Off,
    /// The guard reads the counters from this file.
    Shared(CountersFile),
    /// The changes are counted only in memory, because the file of the counters was removed beneath the guard.
    Private,
}

/// What the queue's mutex guards.
struct State {
    pending: Pending,
    draft_writes: DraftWrites,
    /// The databases that have pending commits.
    databases: BTreeMap<DatabaseName, Weak<dyn PendingDatabase>>,
    counting: Counting,
    /// Commits may be pending, because the guard has the output gate and the application has `--write-behind=all`.
    takes_commits: bool,
    /// When the earliest timer looks at the unsent changes again.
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
/// # Invariants
///
/// - A change has its number in the counters before anybody can see the change.
/// - The databases learn of a verdict before those who wait for it.
pub struct PendingChanges {
    epoch: u64,
    context: Arc<NodeContext>,
    state: DiskMutex<State>,
    /// Publishes how far the changes are decided, to those who wait for them.
    progress: watch::Sender<Progress>,
}

impl PendingChanges {
    /// Creates the queue. With the previous daemon's `counters`, the numbering continues from those.
    pub(super) fn new(
        epoch: u64,
        context: &Arc<NodeContext>,
        counters: Option<CountersFile>,
    ) -> Arc<Self> {
        let (made, settled) = counters
            .as_ref()
            .map_or((0, 0), |file| (file.counters.made(), file.counters.settled()));
        let pending = Pending::resume(made, settled);
        let progress = watch::Sender::new(pending.progress());
        let state = State {
            pending,
            draft_writes: DraftWrites::resume(made, settled),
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
        self.context.settings.now().staged_above
    }

    /// Runs `work` on the locked state, and then calls [`Self::act_on`].
    fn change<T>(self: &Arc<Self>, work: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.state.lock();
        let value = work(state);
        self.act_on(state);
        value
    }

    /// Updates the guard's counters, sends what is due, and wakes those who wait for progress.
    fn act_on(self: &Arc<Self>, state: &mut State) {
        state.share_counters();
        self.send_if_due(state);
        let progress = state.pending.progress();
        self.progress
            .send_if_modified(|published| std::mem::replace(published, progress) != progress);
    }

    /// Whether the changes are counted for an output gate.
    pub(super) fn is_counted(&self) -> bool {
        !matches!(self.state.lock().counting, Counting::Off)
    }

    /// Begins to count the changes, unless they are counted already. A guard reads the counters from `file`.
    pub(super) fn begin_counting(&self, file: Option<CountersFile>) {
        let counting = &mut self.state.lock().counting;
        if matches!(counting, Counting::Off) {
            *counting = file.map_or(Counting::Private, Counting::Shared);
        }
    }

    /// The id of the file from which the guard reads the counters.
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
        self.change(|state| {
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

    /// Counts the record that `add` makes. The argument of `add` says whether the record follows a pending commit.
    pub(crate) fn add_record<T>(&self, add: impl FnOnce(bool) -> T) -> T {
        let state = &mut *self.state.lock();
        state.pending.add_record();
        state.share_counters();
        add(state.pending.has_commits())
    }

    /// Counts a write to an open file.
    pub(crate) fn add_draft_write(&self) {
        let state = &mut *self.state.lock();
        state.pending.add_record();
        state.draft_writes.add(state.pending.made());
        state.share_counters();
    }

    /// Takes over the commits of the previous daemon, and asks the log for the verdict on those that it has sent. Call
    /// it before the log is replayed. It blocks the thread.
    pub(super) fn inherit(self: &Arc<Self>, all: &[InheritedCommits]) {
        // Only the highest id can still be undecided: an earlier one was given up before that was taken.
        let sent_id = all.iter().filter_map(|one| Some(one.sent.as_ref()?.0)).max();
        let is_sent = |(id, _): &&(TransactionId, Frames)| Some(*id) == sent_id;
        let sent = self.change(|state| {
            // The commits of the sent bundle are added first, and then the frames that followed them in each database.
            for InheritedCommits { name, database, sent, .. } in all {
                state.databases.insert(name.clone(), Weak::clone(database));
                if let Some((_, frames)) = sent.as_ref().filter(is_sent) {
                    state.pending.add_sent_commit(name, frames.clone(), self.now());
                }
            }
            for InheritedCommits { name, frames, sent, .. } in all {
                let sent_frame = sent.as_ref().filter(is_sent).map_or(0, |(_, it)| it.tip.frame);
                if sent_frame < frames.tip.frame {
                    let mut unsent = frames.clone();
                    unsent.latest.retain(|_, frame| *frame > sent_frame);
                    state.pending.add_commit(name, unsent, self.now());
                }
            }
            state.sent_id = sent_id;
            state.sent_frames()
        });
        let Some(id) = sent_id else { return };
        let Some(parts) = build_parts(sent) else { return self.refuse() };
        self.context.proposer.settle(id, None, WaitLimit::NONE, self.on_event(Arc::new(parts), 0));
    }

    /// Sends what is due now, or sets the timer for it.
    fn send_if_due(self: &Arc<Self>, state: &mut State) {
        let now = self.now();
        let due = match self.context.records() {
            Some(store) if state.pending.may_send_records() => {
                self.send_records_if_due(state, &*store, now)
            }
            Some(store) => self.send_bundle_if_due(state, &*store, now),
            // After a start, the commits wait until the record store is there, because its records have to go with
            // them.
            None => state.pending.due(self.bytes_max()).map(|_| now + SEND_DELAY),
        };
        let Some(due) = due else { return };
        if state.timer.is_none_or(|timer| due < timer) {
            state.timer = Some(due);
            let this = Arc::clone(self);
            self.context.runtime.spawn(async move {
                sleep_until(this.context.started + due).await;
                this.change(|state| state.timer.take_if(|timer| *timer == due));
            });
        }
    }

    /// Sends the unsent commits with all records, or returns the later time at which they are due.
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
        state.pending.send(now);
        // The lock is held, so no change is added between these two calls, and the bundle has all changes up to one
        // moment.
        let batch = store.announce_batch(self.epoch).map(|announced| announced.batch);
        if batch.is_none() {
            state.pending.decide_all_records();
        }
        let (this, frames) = (Arc::clone(self), state.sent_frames());
        self.context.runtime.spawn_blocking(panics::watch(move || this.send(frames, batch)));
        None
    }

    /// Sends the records without a commit, or returns the later time at which they are due.
    fn send_records_if_due(
        self: &Arc<Self>,
        state: &mut State,
        store: &dyn RecordStore,
        now: Duration,
    ) -> Option<Duration> {
        let Some(records) = self.uncommitted_records(store) else {
            state.pending.decide_all_records();
            return None;
        };
        let due = state.pending.records_due(records, now)?;
        if due > now {
            return Some(due);
        }
        state.pending.send_records();
        // Without a batch, the records are folded instead.
        let batch =
            if records.bytes <= BATCH_BYTES_MAX { store.announce_batch(self.epoch) } else { None };
        let last_number = batch.as_ref().map_or(records.last_number, |it| it.batch.last_number);
        let this = Arc::clone(self);
        self.context.runtime.spawn(async move {
            // The second branch never ends. It syncs the records to the local disk for as long as the first one waits.
            let is_decided = tokio::select! {
                biased;
                is_decided = this.log_or_fold(batch) => is_decided,
                () = this.sync_records_while(|_| true) => false,
            };
            if is_decided {
                this.change(|state| state.pending.finish_records(last_number));
            } else {
                this.change(|state| state.pending.fail_records(this.now()));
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

    /// Proposes the batch. If there is none or the log refuses it, the records are folded, which sets them aside in
    /// `lost+found` if the epoch has ended. Returns whether they are decided in one of these ways.
    async fn log_or_fold(&self, batch: Option<AnnouncedBatch>) -> bool {
        // A proposal would keep a node without a quorum from stopping at once.
        self.context.proposer.contact.until_quorum_returns().await;
        if let Some(AnnouncedBatch { batch, announced }) = batch {
            let (sender, event) = oneshot::channel();
            let mut sender = Some(sender);
            let on_event = Box::new(move |_, event| _ = sender.take().map(|it| it.send(event)));
            let make = move |id| Command::Records { id, batch };
            self.context.proposer.submit(None, make, WaitLimit::NONE, on_event);
            // The batch was also announced to the other nodes, whose readers wait for it. That has to be complete too.
            if let Ok(Event::Verdict { verdict: Verdict::Accepted { .. }, .. }) =
                join(event, announced).await.0
            {
                return true;
            }
        }
        let Some(store) = self.context.records() else { return false };
        store.fold().await
    }

    /// Encodes the frames, and proposes them with the batch as one bundle. It blocks the thread.
    fn send(self: &Arc<Self>, frames: Vec<SentFrames>, batch: Option<Batch>) {
        let Some(parts) = build_parts(frames).map(Arc::new) else { return self.refuse() };
        let last_record = batch.as_ref().map_or(0, |batch| batch.last_number);
        let on_event = self.on_event(Arc::clone(&parts), last_record);
        let this = Arc::clone(self);
        let make = move |id| {
            parts.iter().for_each(|(database, part)| database.note_sent(id, part.tip));
            this.state.lock().sent_id = Some(id);
            this.sync_when_overdue(id);
            let commits = parts.iter().map(|(_, part)| part.commit(id)).collect();
            Command::Bundle { id, epoch: this.epoch, batch, commits }
        };
        self.context.proposer.submit(None, make, WaitLimit::NONE, on_event);
    }

    /// Returns the callback that handles the verdict on a bundle. `last_record` is the number of the bundle's last
    /// record, or 0 if it is not known to have records.
    fn on_event(self: &Arc<Self>, parts: Arc<BundleParts>, last_record: i64) -> OnEvent {
        let this = Arc::clone(self);
        Box::new(move |id, event| match event {
            Event::Verdict { verdict: Verdict::Accepted { index, .. }, entry, .. } => {
                for (database, part) in parts.iter() {
                    Arc::clone(database).accept(part, EntryId { index, ..entry });
                }
                this.change(|State { pending, databases, sent_id, .. }| {
                    *sent_id = None;
                    pending.accept(this.now());
                    pending.decide_records(last_record);
                    databases.retain(|name, _| pending.has_commits_of(name));
                });
            }
            // The bundle never reached the log, so its changes count as unsent again.
            Event::Verdict { verdict: Verdict::Refused(Refusal::Abandoned), .. }
            | Event::NotProposed => this.change(|state| {
                state.sent_id = None;
                state.pending.abandon();
            }),
            Event::Verdict { verdict: Verdict::Refused(reason), .. } => {
                tracing::warn!(epoch = this.epoch, %id, %reason, "commits that had returned are refused");
                this.refuse();
            }
            Event::TimedOut => {}
        })
    }

    /// Gives up all pending commits. Their databases are told first, and then those who wait.
    fn refuse(self: &Arc<Self>) {
        let databases = {
            let state = &mut *self.state.lock();
            state.sent_id = None;
            state.pending.refuse();
            std::mem::take(&mut state.databases)
        };
        databases.values().filter_map(Weak::upgrade).for_each(PendingDatabase::refuse);
        self.change(|_| ());
    }

    /// Syncs the changes to this node's disk if the bundle `id` has no verdict after [`OVERDUE_TIME`].
    fn sync_when_overdue(self: &Arc<Self>, id: TransactionId) {
        let this = Arc::clone(self);
        self.context.runtime.spawn(async move {
            sleep(OVERDUE_TIME).await;
            if this.sent_id() == Some(id) {
                let queue = Arc::clone(&this);
                let _panicked = tokio::task::spawn_blocking(move || queue.sync_commits()).await;
                this.sync_records().await;
                this.sync_records_while(|state| state.sent_id == Some(id)).await;
            }
        });
    }

    /// Syncs the records to this node's disk once a second, for as long as `is_open` says that their proposal is
    /// undecided.
    async fn sync_records_while(&self, is_open: impl Fn(&State) -> bool) {
        loop {
            sleep(OVERDUE_TIME).await;
            if !is_open(&self.state.lock()) {
                return;
            }
            self.sync_records().await;
        }
    }

    /// Syncs the records to this node's disk once.
    async fn sync_records(&self) {
        if let Some(store) = self.context.records() {
            let _panicked = tokio::task::spawn_blocking(move || store.keep()).await;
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

    pub(super) fn has_commit_in(&self, matches: impl Fn(&DatabaseName) -> bool) -> bool {
        self.state.lock().databases.keys().any(matches)
    }

    /// Sends the commits up to the change `number` without the usual delay, because `waiter` waits for them. The future
    /// says whether they were committed. Returns `None` if none of them is pending.
    pub(super) fn flush_commits(
        self: &Arc<Self>,
        number: u64,
        waiter: Waiter,
    ) -> Option<BoxFuture<'static, bool>> {
        let commit = self.change(|state| state.pending.want(number, waiter))?;
        let mut progress = self.progress.subscribe();
        Some(Box::pin(async move {
            let decided = progress.wait_for(|it| it.committed >= commit || it.is_refused).await;
            decided.is_ok_and(|it| it.committed >= commit)
        }))
    }

    /// Makes sure that the records so far are sent in time, although no call waits for them.
    pub(super) fn send_records_soon(self: &Arc<Self>) {
        let state = &mut *self.state.lock();
        // A timer looks at the records in any case.
        if state.timer.is_none() {
            self.act_on(state);
        }
    }

    /// Sends the records up to the one of this number without the usual delay. The future says whether they are
    /// decided, that is, committed or set aside. Otherwise an attempt has failed, and they are sent again later.
    pub(super) fn flush_records(self: &Arc<Self>, number: i64) -> BoxFuture<'static, bool> {
        let failures = self.change(|state| {
            state.pending.want_record(number);
            state.pending.progress().record_failures
        });
        let mut progress = self.progress.subscribe();
        Box::pin(async move {
            let is_over =
                |it: &Progress| it.decided_record >= number || it.record_failures > failures;
            progress.wait_for(is_over).await.is_ok_and(|it| it.decided_record >= number)
        })
    }

    /// Waits until a quorum has all changes up to the number `mark`, and returns the number up to which it has them.
    ///
    /// # Errors
    /// The changes cannot be committed now, or some of them are lost.
    pub async fn settle(self: &Arc<Self>, mark: u64) -> Result<u64, Unsettled> {
        if self.state.lock().draft_writes.settled() < mark {
            let made = self.made();
            self.publish_drafts().await?;
            // Publishing has made records, which have later numbers than the writes.
            self.settle_log(self.made()).await?;
            self.change(|state| state.draft_writes.settle(made));
        } else {
            self.settle_log(mark).await?;
        }
        Ok(self.settled())
    }

    /// Like [`Self::settle`], for all changes so far, also those that were not counted.
    ///
    /// # Errors
    /// As for [`Self::settle`].
    pub async fn settle_all(self: &Arc<Self>) -> Result<(), Unsettled> {
        self.publish_drafts().await?;
        self.settle_whole_log().await
    }

    /// Turns all writes to open files in the application's directory into records or transactions.
    async fn publish_drafts(&self) -> Result<(), Unsettled> {
        let is_published = match (self.context.drafts(), self.context.directory_of(self.epoch)) {
            (Some(drafts), Some(directory)) => drafts.publish_drafts(directory).await,
            _ => false,
        };
        // Only while the grant lasts does the absence of drafts mean that they are published.
        if self.context.has_ended(self.epoch) {
            Err(Unsettled::Lost)
        } else if is_published {
            Ok(())
        } else {
            Err(Unsettled::Unpublished)
        }
    }

    /// Returns when a quorum has the commits and the records up to `mark`.
    async fn settle_log(self: &Arc<Self>, mark: u64) -> Result<(), Unsettled> {
        let is_logged = || self.progress.borrow().settled >= mark;
        if !is_logged()
            && let Some(committed) = self.flush_commits(mark, Waiter::Answer)
        {
            committed.await;
        }
        if is_logged() { Ok(()) } else { self.settle_whole_log().await }
    }

    /// Returns when a quorum has all commits and records so far.
    async fn settle_whole_log(self: &Arc<Self>) -> Result<(), Unsettled> {
        let made = self.made();
        if let Some(committed) = self.flush_commits(made, Waiter::Operation) {
            committed.await;
        }
        let store = self.context.records().ok_or(Unsettled::NotYet)?;
        let records = self.uncommitted_records(&*store);
        drop(store);
        let is_decided = match records {
            Some(records) => self.flush_records(records.last_number).await,
            None => true,
        };
        // Only while the grant lasts does the absence of records mean that they are committed.
        if self.is_refused() || self.context.has_ended(self.epoch) {
            return Err(Unsettled::Lost);
        }
        if !is_decided || !self.context.is_granted(self.epoch) {
            return Err(Unsettled::NotYet);
        }
        self.change(|state| state.pending.settle(made));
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
    /// The number up to which a quorum has all changes.
    fn settled(&self) -> u64 {
        self.pending.progress().settled.min(self.draft_writes.settled())
    }

    fn counters(&self) -> Option<&CountersFile> {
        match &self.counting {
            Counting::Shared(file) => Some(file),
            Counting::Off | Counting::Private => None,
        }
    }

    /// Writes the present numbers into the file that the guard reads.
    fn share_counters(&self) {
        if let Some(counters) = self.counters() {
            counters.set(self.pending.made(), self.settled());
        }
    }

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
    fn made(&self) -> u64 {
        self.state.lock().pending.made()
    }

    fn settled(&self) -> u64 {
        self.state.lock().settled()
    }

    fn until_settled(self: Arc<Self>, mark: u64) -> BoxFuture<'static, bool> {
        Box::pin(async move {
            loop {
                match self.settle(mark).await {
                    Err(Unsettled::NotYet | Unsettled::Unpublished) => sleep(RETRY_DELAY).await,
                    outcome => return outcome.is_ok(),
                }
            }
        })
    }
}
