//! Sends the changes in an application's write-behind queue, [`PendingChanges`], to the Raft log.
//!
//! With *write-behind*, a call returns before the log has its change. Say that an application renames an upload, and
//! then inserts a row. Its queue now has a *record*, which describes a change of an ordinary file, and a *pending
//! commit*, an SQLite transaction that is only in the local WAL. A queue serves one *epoch*, which is one period in
//! which this node may run the application. [`PendingChanges::send_if_due`] runs after each update of the queue:
//!
//! 1. **If commits are pending,** `send_bundle_if_due` and `propose_bundle` make one log entry, a *bundle*. It has a
//!    transaction for each database, and a *batch*, which is all uncommitted records. One bundle is sent at a time. The
//!    log accepts or refuses it as a whole, and `verdict_handler` acts on that *verdict*.
//! 2. **If there are only records,** `send_records_if_due` and `propose_or_fold_records` propose the batch alone. If
//!    that fails, the records are written as an ordinary transaction.
//!
//! If no verdict comes for a while, the changes are synced to this node's disk ([`super::local_sync`]).
//!
//! The records are kept and numbered by the [`RecordStore`]. The rest is in the queue's [`State`], behind a mutex:
//!
//! | Field | Meaning |
//! |---|---|
//! | `pending` | A state machine without I/O. It lists the commits' WAL frames, and says when to send. |
//! | `databases` | The databases that have pending commits |
//! | `timer` | When `send_if_due` runs again. Like all times here, it counts from the node's start. |
//! | `sent_id` | The id of the bundle that waits for its verdict |
//!
//! The `note_` and `mark_` methods only tell `pending` what has happened. `update` locks the state and changes it, and
//! then `send_and_notify` calls `send_if_due` and wakes the calls that wait for their changes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join;
use tokio::sync::oneshot;
use tokio::time::sleep_until;

use super::{PendingChanges, State};
use crate::consensus::propose::{Event, OnEvent};
use crate::consensus::wait_limit::WaitLimit;
use crate::pending::ports::{
    AnnouncedBatch, BATCH_BYTES_MAX, BundlePart, PendingDatabase, RecordStore,
};
use litefs_py_base::{EntryId, panics};
use litefs_py_logic::cluster::{Batch, Command, Refusal, Verdict};
use litefs_py_logic::pending::{Frames, SEND_DELAY, UncommittedRecords};

/// Stands for the number of a bundle's last record, if the bundle has no records or they are not known.
pub(super) const NO_RECORD: i64 = 0;

/// The encoded transactions of a bundle, each with the database that gets the verdict.
pub(super) type BundleParts = Vec<(Arc<dyn PendingDatabase>, BundlePart)>;

/// The frames that one database has in the bundle that is being sent.
pub(super) struct SentFrames {
    /// It is `None` if the queue no longer knows the database.
    database: Option<Weak<dyn PendingDatabase>>,
    frames: Frames,
}

impl PendingChanges {
    /// Makes sure that the records so far are sent in time, although no call waits for them.
    pub(crate) fn send_records_soon(self: &Arc<Self>) {
        let state = &mut *self.state.lock();
        // If a timer is set, it will find the new records.
        if state.timer.is_none() {
            self.send_and_notify(state);
        }
    }

    /// Sends what is due now, or sets the timer for it.
    pub(super) fn send_if_due(self: &Arc<Self>, state: &mut State) {
        let now = self.now();
        let due = match self.context.record_store() {
            // No commit is pending, and no records are on their way.
            Some(store) if state.pending.may_send_records() => {
                self.send_records_if_due(state, &*store, now)
            }
            // Commits are pending, or records are on their way. A bundle is due only in the first case.
            Some(store) => self.send_bundle_if_due(state, &*store, now),
            // Just after the node's start, there is no record store yet. A bundle needs its records, so it is tried
            // again later.
            None => state.pending.bundle_due_at(self.bytes_max()).map(|_| now + SEND_DELAY),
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

    /// Sends the unsent commits with all records as a bundle, if that is due. Otherwise returns the time since the node's
    /// start at which it will be due. `None` means that no timer is needed: the bundle was sent, or there is none to send.
    fn send_bundle_if_due(
        self: &Arc<Self>,
        state: &mut State,
        store: &dyn RecordStore,
        now: Duration,
    ) -> Option<Duration> {
        let due = state.pending.bundle_due_at(self.bytes_max())?;
        if due > now {
            return Some(due);
        }
        state.pending.mark_sent(now);
        // The queue's lock is held, so no change is added between `mark_sent` and `announce_batch`. The bundle thus has
        // all changes up to one moment. Leaving a record out would break that, so this batch has no size limit.
        let batch = store.announce_batch(self.epoch).map(|it| it.batch);
        if batch.is_none() {
            // No record is uncommitted, so nobody has to go on waiting for one.
            state.pending.note_no_records_left();
        }
        let (this, frames) = (Arc::clone(self), state.sent_frames());
        self.context
            .runtime
            .spawn_blocking(panics::watch(move || this.propose_bundle(frames, batch)));
        None
    }

    /// Encodes the frames, and proposes them with the batch as one bundle. It blocks the thread.
    fn propose_bundle(self: &Arc<Self>, frames: Vec<SentFrames>, batch: Option<Batch>) {
        let Some(parts) = build_parts(frames).map(Arc::new) else { return self.refuse() };
        let last_record = batch.as_ref().map_or(NO_RECORD, |batch| batch.last_number);
        let on_event = self.verdict_handler(Arc::clone(&parts), last_record);
        let this = Arc::clone(self);
        // The proposer calls this with the bundle's id, before it sends anything.
        let register_and_make_command = move |id| {
            // Each database stores the id, so that a restarted daemon can ask for the verdict.
            parts.iter().for_each(|(database, part)| database.note_sent(id, part.tip));
            this.state.lock().sent_id = Some(id);
            this.sync_if_verdict_is_late(id);
            let commits = parts.iter().map(|(_, part)| part.to_commit(id)).collect();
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
    pub(super) fn verdict_handler(
        self: &Arc<Self>,
        parts: Arc<BundleParts>,
        last_record: i64,
    ) -> OnEvent {
        let this = Arc::clone(self);
        Box::new(move |id, event| match event {
            Event::Verdict { verdict: Verdict::Accepted { index, .. }, entry, .. } => {
                for (database, part) in parts.iter() {
                    Arc::clone(database).accept(part, EntryId { index, ..entry });
                }
                this.update(|State { pending, databases, sent_id, .. }| {
                    *sent_id = None;
                    pending.note_accepted(this.now());
                    // The records up to this number need no more sending.
                    pending.note_records_decided(last_record);
                    databases.retain(|name, _| pending.has_commits_of(name));
                });
            }
            // The bundle never reached the log, so its changes count as unsent again.
            Event::Verdict { verdict: Verdict::Refused(Refusal::Abandoned), .. }
            | Event::NotProposed => this.update(|state| {
                state.sent_id = None;
                state.pending.note_abandoned();
            }),
            Event::Verdict { verdict: Verdict::Refused(reason), .. } => {
                tracing::warn!(epoch = this.epoch, %id, %reason, "commits that had returned are refused");
                this.refuse();
            }
            // A timeout is not final. The verdict follows.
            Event::TimedOut => {}
        })
    }

    /// Gives up all pending commits. First their databases undo them, without the queue's lock. Only then are the
    /// waiting calls woken.
    pub(super) fn refuse(self: &Arc<Self>) {
        let databases = {
            let state = &mut *self.state.lock();
            state.sent_id = None;
            state.pending.note_refused();
            std::mem::take(&mut state.databases)
        };
        databases.values().filter_map(Weak::upgrade).for_each(PendingDatabase::refuse);
        self.send_and_notify(&mut self.state.lock());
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
            state.pending.note_no_records_left();
            return None;
        };
        let due = state.pending.records_due_at(records, now)?;
        if due > now {
            return Some(due);
        }
        state.pending.note_records_sent();
        // Large records get no batch, and are written as an ordinary transaction at once.
        let batch =
            if records.bytes <= BATCH_BYTES_MAX { store.announce_batch(self.epoch) } else { None };
        let last_record = batch.as_ref().map_or(records.last_number, |it| it.batch.last_number);
        let this = Arc::clone(self);
        self.context.runtime.spawn(async move {
            // The second branch never ends. It only syncs the records to disk for as long as the first one takes.
            let are_decided = tokio::select! {
                biased;
                are_decided = this.propose_or_fold_records(batch) => are_decided,
                never = this.keep_syncing_records() => match never {},
            };
            if are_decided {
                this.update(|state| state.pending.note_attempt_succeeded(last_record));
            } else {
                // This wakes the waiting calls with a failure, and schedules a retry.
                this.update(|state| state.pending.note_attempt_failed(this.now()));
                this.sync_records().await;
            }
        });
        None
    }

    /// The summary of this epoch's uncommitted records, or `None` if there are none.
    pub(super) fn uncommitted_records(
        &self,
        store: &dyn RecordStore,
    ) -> Option<UncommittedRecords> {
        let mut all = store.uncommitted().into_iter().map(|(_, records)| records);
        all.find(|records| records.epoch == self.epoch)
    }

    /// Commits this epoch's records without a bundle. Returns false if they are still uncommitted afterwards.
    ///
    /// It first proposes `batch`. If there is none or the log refuses it, the store *folds* the records: it commits
    /// them as an ordinary transaction of its database of directories and files. If the epoch has ended, that
    /// transaction moves their content to `lost+found`. That also counts as success, because nothing is left to send.
    async fn propose_or_fold_records(&self, batch: Option<AnnouncedBatch>) -> bool {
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
        let Some(store) = self.context.record_store() else { return false };
        store.fold_into_tree().await
    }
}

impl State {
    /// Each database's frames in the bundle that is marked as sent.
    pub(super) fn sent_frames(&self) -> Vec<SentFrames> {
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
pub(super) fn build_parts(frames: Vec<SentFrames>) -> Option<BundleParts> {
    let part = |SentFrames { database, frames }| {
        let database = database?.upgrade()?;
        database.build_part(&frames).map(|part| (database, part))
    };
    frames.into_iter().map(part).collect()
}
