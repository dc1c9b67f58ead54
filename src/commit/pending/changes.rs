//! The pending changes of one application in one epoch: it sends their bundles, and passes each verdict on.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until};

use super::draft_writes::DraftWrites;
use super::port::{Part, PendingDatabase};
use super::surroundings::Surroundings;
use crate::consensus::propose::{Event, OnEvent};
use crate::consensus::wait_limit::WaitLimit;
use litefs_py_base::{DatabaseName, EntryId, TransactionId, panics};
use litefs_py_logic::cluster::{Batch, Command, Refusal, Verdict};
use litefs_py_logic::pending::{Frames, Pending, Progress, SEND_DELAY, Waiter};
use litefs_py_mesh::output_gate::{CountersFile, OutputGate};
use litefs_py_store::DiskMutex;

/// Commits that have no verdict after this time are synced to this node's disk.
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
pub struct Inherited {
    pub name: DatabaseName,
    pub database: Weak<dyn PendingDatabase>,
    /// All of them.
    pub frames: Frames,
    /// The first of them, if they were proposed.
    pub sent: Option<(TransactionId, Frames)>,
}

type Parts = Vec<(Arc<dyn PendingDatabase>, Part)>;

struct State {
    pending: Pending,
    draft_writes: DraftWrites,
    /// The databases that have pending commits.
    databases: BTreeMap<DatabaseName, Weak<dyn PendingDatabase>>,
    counters: Option<CountersFile>,
    /// The guard has the output gate, and the application has `--write-behind=all`.
    takes_commits: bool,
    /// When the earliest timer looks at the unsent bundle again.
    timer: Option<Duration>,
    sent_id: Option<TransactionId>,
}

/// # Life cycle
///
/// [`super::AllPending`] makes it when a guard with write-behind gets its grant, or when the previous daemon has left one.
/// It is dropped when the epoch has ended and no commit is pending.
///
/// # Invariants
///
/// - A change has its number in the counters before anybody can see the change.
/// - The databases learn of a verdict before those who wait for it.
pub struct PendingChanges {
    epoch: u64,
    node: Arc<Surroundings>,
    state: DiskMutex<State>,
    progress: watch::Sender<Progress>,
}

impl PendingChanges {
    pub(super) fn new(
        epoch: u64,
        node: &Arc<Surroundings>,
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
            counters,
            takes_commits: false,
            timer: None,
            sent_id: None,
        };
        Arc::new(Self { epoch, node: Arc::clone(node), state: DiskMutex::new(state), progress })
    }

    pub(crate) fn epoch(&self) -> u64 {
        self.epoch
    }

    fn now(&self) -> Duration {
        self.node.started.elapsed()
    }

    /// A bundle travels in its log entry.
    fn bytes_max(&self) -> u64 {
        self.node.settings.now().staged_above
    }

    /// Changes the state, tells the guard and those who wait, and sends what is due.
    fn change<T>(self: &Arc<Self>, work: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *self.state.lock();
        let value = work(state);
        state.share_counters();
        let progress = state.pending.progress();
        self.progress.send_if_modified(|told| std::mem::replace(told, progress) != progress);
        self.send_if_due(state);
        value
    }

    /// The id of the file from which the guard reads the counters.
    pub fn gate_id(&self) -> Option<u32> {
        self.state.lock().counters.as_ref().map(|file| file.counters.id())
    }

    pub fn allow_commits(&self) {
        self.state.lock().takes_commits = true;
    }

    pub fn is_refused(&self) -> bool {
        self.progress.borrow().is_refused
    }

    /// Whether a commit of this size may be pending.
    pub(crate) fn admits(&self, bytes: u64) -> bool {
        let state = self.state.lock();
        state.takes_commits && state.pending.admits(bytes, self.bytes_max(), self.now())
    }

    /// Returns false if a bundle was refused since [`Self::admits`], so that the commit is lost too.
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

    /// Counts the record that `add` makes. That is told whether the record follows a pending commit.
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

    /// Rule 206: takes over the commits of the previous daemon, and asks the log for the verdict on those that it has sent.
    /// Call it before the log is replayed. Blocks.
    pub(super) fn inherit(self: &Arc<Self>, all: &[Inherited]) {
        // An earlier id was abandoned before the last one was taken.
        let sent_id = all.iter().filter_map(|one| Some(one.sent.as_ref()?.0)).max();
        let is_sent = |(id, _): &&(TransactionId, Frames)| Some(*id) == sent_id;
        let sent = self.change(|state| {
            for Inherited { name, database, sent, .. } in all {
                state.databases.insert(name.clone(), Weak::clone(database));
                if let Some((_, frames)) = sent.as_ref().filter(is_sent) {
                    state.pending.add_sent_commit(name, frames.clone(), self.now());
                }
            }
            for Inherited { name, frames, sent, .. } in all {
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
        let Some(parts) = parts_of(sent) else { return self.refuse() };
        self.node.proposer.settle(id, None, WaitLimit::NONE, self.on_event(Arc::new(parts)));
    }

    fn send_if_due(self: &Arc<Self>, state: &mut State) {
        let Some(due) = state.pending.due(self.bytes_max()) else { return };
        let now = self.now();
        let due = match self.node.records() {
            Some(records) if due <= now => {
                state.pending.send(now);
                // Rule 201: no change is added between these two calls.
                let batch = records.batch_of(self.epoch);
                let (me, frames) = (Arc::clone(self), state.sent_frames());
                self.node.runtime.spawn_blocking(panics::watch(move || me.send(frames, batch)));
                return;
            }
            Some(_) => due,
            // After a start, the commits wait until the files have loaded their records.
            None => now + SEND_DELAY,
        };
        if state.timer.is_none_or(|timer| due < timer) {
            state.timer = Some(due);
            let me = Arc::clone(self);
            self.node.runtime.spawn(async move {
                sleep_until(me.node.started + due).await;
                me.change(|state| state.timer.take_if(|timer| *timer == due));
            });
        }
    }

    fn send(self: &Arc<Self>, frames: Vec<SentFrames>, batch: Option<Batch>) {
        let Some(parts) = parts_of(frames).map(Arc::new) else { return self.refuse() };
        let on_event = self.on_event(Arc::clone(&parts));
        let me = Arc::clone(self);
        let make = move |id| {
            parts.iter().for_each(|(database, part)| database.note_sent(id, part.tip));
            me.state.lock().sent_id = Some(id);
            me.keep_when_overdue(id);
            let commits = parts.iter().map(|(_, part)| part.commit(id)).collect();
            Command::Bundle { id, epoch: me.epoch, batch, commits }
        };
        self.node.proposer.submit(None, make, WaitLimit::NONE, on_event);
    }

    fn on_event(self: &Arc<Self>, parts: Arc<Parts>) -> OnEvent {
        let me = Arc::clone(self);
        Box::new(move |id, event| match event {
            Event::Verdict { verdict: Verdict::Accepted { index, .. }, entry, .. } => {
                for (database, part) in parts.iter() {
                    Arc::clone(database).accept(part, EntryId { index, ..entry });
                }
                me.change(|State { pending, databases, sent_id, .. }| {
                    *sent_id = None;
                    pending.accept(me.now());
                    databases.retain(|name, _| pending.has_commits_of(name));
                });
            }
            Event::Verdict { verdict: Verdict::Refused(Refusal::Abandoned), .. }
            | Event::NotProposed => me.change(|state| {
                state.sent_id = None;
                state.pending.abandon();
            }),
            Event::Verdict { verdict: Verdict::Refused(reason), .. } => {
                tracing::warn!(epoch = me.epoch, %id, %reason, "commits that had returned are refused");
                me.refuse();
            }
            Event::TimedOut => {}
        })
    }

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

    fn keep_when_overdue(self: &Arc<Self>, id: TransactionId) {
        let me = Arc::clone(self);
        self.node.runtime.spawn(async move {
            sleep(OVERDUE_TIME).await;
            if me.sent_id() == Some(id) {
                tokio::task::spawn_blocking(move || me.keep());
            }
        });
    }

    /// Makes the pending commits survive a power loss. Blocks.
    pub(super) fn keep(&self) {
        let databases: Vec<_> = self.state.lock().databases.values().cloned().collect();
        databases.iter().filter_map(Weak::upgrade).for_each(|database| database.keep());
    }

    /// The bundle that waits for its verdict.
    pub(super) fn sent_id(&self) -> Option<TransactionId> {
        self.state.lock().sent_id
    }

    /// For how long the oldest commit has been pending.
    pub(super) fn age(&self) -> Option<Duration> {
        self.state.lock().pending.age(self.now())
    }

    pub(super) fn database_names(&self) -> Vec<DatabaseName> {
        self.state.lock().databases.keys().cloned().collect()
    }

    pub(super) fn has_commit_in(&self, matches: impl Fn(&DatabaseName) -> bool) -> bool {
        self.state.lock().databases.keys().any(matches)
    }

    /// Hurries the commits up to the change `number`. The future says whether they were committed. Returns `None` if
    /// none of them is pending.
    pub(super) fn want(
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

    /// Returns when a quorum has all changes up to `mark`, with the number up to which it has them.
    ///
    /// # Errors
    /// The changes cannot be committed now, or some of them are lost.
    pub async fn settle(self: &Arc<Self>, mark: u64) -> Result<u64, Unsettled> {
        if self.state.lock().draft_writes.settled() < mark {
            let made = self.made();
            self.publish_drafts().await?;
            // That has made records, which have later numbers than the writes.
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

    async fn publish_drafts(&self) -> Result<(), Unsettled> {
        let is_published = match self.node.drafts().zip(self.node.directory_of(self.epoch)) {
            Some((drafts, directory)) => drafts.publish_drafts(directory).await,
            None => false,
        };
        // Only while the grant lasts does the absence of drafts mean that they are published.
        if self.node.has_ended(self.epoch) {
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
            && let Some(committed) = self.want(mark, Waiter::Answer)
        {
            committed.await;
        }
        if is_logged() { Ok(()) } else { self.settle_whole_log().await }
    }

    async fn settle_whole_log(self: &Arc<Self>) -> Result<(), Unsettled> {
        let made = self.made();
        if let Some(committed) = self.want(made, Waiter::Operation) {
            committed.await;
        }
        let records = self.node.records().ok_or(Unsettled::NotYet)?;
        // A commit of records must not be cancelled halfway.
        let is_logged = self.node.runtime.spawn(records.commit_epoch(self.epoch)).await;
        // Only while the grant lasts does the absence of records mean that they are committed.
        if self.is_refused() || self.node.has_ended(self.epoch) {
            return Err(Unsettled::Lost);
        }
        if !is_logged.is_ok_and(|is_logged| is_logged) || !self.node.is_granted(self.epoch) {
            return Err(Unsettled::NotYet);
        }
        self.change(|state| state.pending.settle(made));
        Ok(())
    }

    pub(super) fn remove_counters(&self) {
        self.state.lock().counters.iter().for_each(CountersFile::remove);
    }
}

type SentFrames = (Option<Weak<dyn PendingDatabase>>, Frames);

impl State {
    /// A quorum has all changes up to this number.
    fn settled(&self) -> u64 {
        self.pending.progress().settled.min(self.draft_writes.settled())
    }

    fn share_counters(&self) {
        if let Some(counters) = &self.counters {
            counters.set(self.pending.made(), self.settled());
        }
    }

    fn sent_frames(&self) -> Vec<SentFrames> {
        let sent = self.pending.sent().into_iter().flat_map(|bundle| &bundle.databases);
        sent.map(|(name, frames)| (self.databases.get(name).cloned(), frames.clone())).collect()
    }
}

/// Returns `None` if one of the databases is gone. Blocks.
fn parts_of(frames: Vec<SentFrames>) -> Option<Parts> {
    let part = |(database, frames): SentFrames| {
        let database = database?.upgrade()?;
        database.part_of(&frames).map(|part| (database, part))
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
