//! Puts into this node's files what other nodes committed, as the gate says when.

use std::fs::File;
use std::io::{BufReader, Cursor, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::lock_caches::READ_LOCKS;
use super::state::{Database, Later, State};
use crate::cluster::Payload;
use crate::commit::counters::count;
use crate::commit::gate::{Event, Life, Queued, SnapshotLock};
use crate::core::{EntryId, Incarnation};
use crate::store::{JournalMode, StoreError};

/// How often it is said that an application keeps a snapshot waiting.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Transactions of other nodes that wait longer for a reader are worth a line.
const LONG_READ: Duration = Duration::from_secs(5);

/// The daemon's write lock is held for a snapshot.
pub struct Installing {
    /// Applications may have the database open.
    pub serving: bool,
}

impl Database {
    /// The next entry of the log for this database, another's. Never waits. False: it was deleted a
    /// moment ago, and the name stands for another, or for none.
    pub fn enqueue(self: &Arc<Self>, queued: &Queued) -> bool {
        let mut later = Later::default();
        let mut state = self.state.lock();
        if state.gate.life == Life::Deleted {
            return false;
        }
        self.step_in(&mut state, Event::Queued(queued.clone()), &mut later);
        drop(state);
        later.run(self);
        true
    }

    /// Applies what is queued, if nobody is in the way. One thread at a time. What is in the way
    /// calls this again when it is gone.
    pub(in crate::commit) fn apply_queued(self: &Arc<Self>) {
        while let Some(queued) = self.next_to_apply() {
            if let Err(error) = self.apply_one(&queued) {
                return self.failed_to_apply(&queued, &error);
            }
            count(&self.shared.counters.applied);
            let mut later = Later::default();
            let mut state = self.state.lock();
            self.offer_read_mark(&state);
            let (incarnation, index) = (queued.incarnation, queued.entry.index);
            self.step_in(&mut state, Event::Applied { incarnation, index }, &mut later);
            if !state.gate.is_open_to_applications() && state.gate.is_replayed() {
                self.replayed.notify_all();
            }
            later.checkpoint |= self.wants_checkpoint();
            // By this thread.
            later.apply = false;
            drop(state);
            later.run(self);
        }
    }

    fn next_to_apply(self: &Arc<Self>) -> Option<Queued> {
        self.with_state(|state, later| {
            if self.shared.stopped.load(Ordering::Acquire) {
                return None;
            }
            let page_size = self.store.page_size();
            let resizes = state.gate.next_resizes(page_size);
            self.recall(state, |_| resizes.then_some(READ_LOCKS), later);
            let next = state.gate.begin_to_apply(self.gate_mode(), page_size);
            if next.is_none() {
                self.name_who_is_in_the_way(state);
            }
            next
        })
    }

    /// With a rollback journal, this node is behind for as long as programs read.
    fn name_who_is_in_the_way(&self, state: &State) {
        let behind = state.gate.behind_since().map(|since| self.shared.now().saturating_sub(since));
        let Some(behind) = behind.filter(|behind| *behind >= LONG_READ) else { return };
        let behind_ms = behind.as_millis();
        let resizes = state.gate.next_resizes(self.store.page_size());
        if (self.is_wal() && !resizes)
            || !self.notices.is_due("a read transaction that is in the way")
        {
            return;
        }
        if self.is_wal() {
            tracing::warn!(
                database = %self.name, pids = ?state.gate.locks().reader_pids(), behind_ms,
                "transactions of other nodes wait for programs that read, because the page size changes; end their \
                 read transactions"
            );
        } else {
            tracing::warn!(
                database = %self.name, pids = ?state.gate.locks().database_pids(), behind_ms,
                "transactions of other nodes wait for programs that read, because the database has a rollback \
                 journal on this node; use WAL mode, or read in short transactions"
            );
        }
    }

    /// Rule 13: before anybody may open it, a database that an entry does not fit is lost, and
    /// fetched anew. Rule 7 otherwise.
    fn failed_to_apply(&self, queued: &Queued, error: &StoreError) {
        let mut state = self.state.lock();
        if state.gate.life == Life::Deleted {
            // Its files went while this was put into them.
            state.gate.stop_applying();
            return tracing::debug!(database = %self.name, %error, "deleted while it was applied to");
        }
        if state.gate.life == Life::Serving || !error.is_damage() {
            drop(state);
            self.stop_after_quorum("applying", error);
        }
        tracing::error!(database = %self.name, %error, "its files are not what the log says");
        // Also of one that this entry was to begin.
        state.gate.incarnation = Some(queued.incarnation);
        state.gate.lose(u64::from(self.store.pages()) * u64::from(self.store.page_size()));
        self.applied.notify_waiters();
    }

    fn apply_one(&self, queued: &Queued) -> Result<(), StoreError> {
        let reader = self.open_payload(&queued.payload)?;
        let serving = self.state.lock().gate.is_open_to_applications();
        let appends = serving && self.mode() == JournalMode::Wal;
        if appends && queued.page_size == self.store.page_size() {
            // An application's checkpoint is not let in while this goes on, so that one that is there
            // was there before. Its SQLite may have the WAL-reset bug: nothing is begun anew beneath
            // it. It may well be waiting for the very lock that this node has to catch up for.
            let may_restart = !self.state.lock().gate.locks().app_checkpoints();
            self.store.append(reader, queued.entry, may_restart)?;
        } else {
            if appends {
                // A WAL has pages of one size.
                self.store.end_wal()?;
            }
            self.store.apply_in_place(reader, queued.entry)?;
            self.mode_may_have_changed()?;
        }
        let found = self.store.head();
        if found != queued.new {
            return Err(StoreError::Diverged {
                name: self.name.clone(),
                what: "what an entry of the log leads to",
                expected: queued.new,
                found,
            });
        }
        Ok(())
    }

    /// The LTX file of a transaction, wherever it travels.
    pub(in crate::commit) fn open_payload(
        &self,
        payload: &Payload,
    ) -> Result<Box<dyn Read + Send>, StoreError> {
        match payload {
            Payload::Inline(bytes) => Ok(Box::new(Cursor::new(bytes.clone()))),
            Payload::Staged { sha256, .. } => {
                let path = self.shared.staged_path(sha256);
                let file = File::open(&path).map_err(|source| StoreError::Io {
                    what: "opening a staged transaction",
                    path,
                    source,
                })?;
                Ok(Box::new(BufReader::with_capacity(1 << 20, file)))
            }
        }
    }

    /// Takes the daemon's write lock for a snapshot, as soon as applications let go of theirs. However
    /// long they take: readers go on meanwhile, and the node is not ready. `meanwhile` settles what they
    /// wait for, as far as it is known. `None`: it was deleted meanwhile, or what was queued has begun
    /// another life of the name than the snapshot is of.
    /// `page_size`: of the snapshot, if known.
    pub(in crate::commit) fn hold_to_apply(
        self: &Arc<Self>,
        incarnation: Incarnation,
        page_size: Option<u32>,
        meanwhile: &dyn Fn(),
    ) -> Option<Installing> {
        let mut told = Instant::now();
        loop {
            meanwhile();
            let taken = self.with_state(|state, later| {
                let resizes = page_size.is_some_and(|size| size != self.store.page_size());
                self.recall(state, |_| resizes.then_some(READ_LOCKS), later);
                state.gate.lock_for_snapshot(incarnation, self.gate_mode(), resizes)
            });
            let pid = match taken {
                SnapshotLock::Gone => return None,
                SnapshotLock::Taken { serving } => return Some(Installing { serving }),
                SnapshotLock::Busy { pid } => pid,
            };
            if told.elapsed() >= WARNING_INTERVAL {
                told = Instant::now();
                tracing::warn!(
                    database = %self.name, pid,
                    "this node cannot catch up: an application keeps the database's lock; end it"
                );
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// A snapshot is in the files: what it holds is not applied again.
    pub(in crate::commit) fn installed(
        self: &Arc<Self>,
        _held: Installing,
        incarnation: Incarnation,
        entry: EntryId,
    ) {
        self.step(Event::Installed { incarnation, index: entry.index });
    }

    /// Does something while nothing of the daemon's own is stored into the wal-index: no transaction is
    /// applied and no checkpoint runs. No application has the wal-index open yet.
    ///
    /// # Errors
    /// `Busy`: what runs does not end within `patience`; or as `work` says.
    pub(in crate::commit) fn at_rest(
        self: &Arc<Self>,
        patience: Duration,
        work: impl FnOnce() -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let _no_checkpoint = self.checkpointing.lock();
        let deadline = Instant::now() + patience;
        while !self.state.lock().gate.lock_for_work(self.gate_mode()) {
            if Instant::now() >= deadline {
                let what = "what is being applied to it does not end";
                return Err(StoreError::Busy { name: self.name.clone(), what });
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        let done = work();
        self.step(Event::WorkDone);
        done
    }

    /// Keeps [`super::state::Shared::unshown`] right: whether a new reader sees all that was committed.
    pub(in crate::commit) fn note_if_shown(self: &Arc<Self>, state: &mut State) {
        let is_unshown = !state.gate.shows(u64::MAX);
        if is_unshown != state.is_unshown {
            state.is_unshown = is_unshown;
            let mut unshown = self.shared.unshown.lock();
            if is_unshown {
                unshown.insert(self.slot, Arc::clone(self));
            } else {
                unshown.remove(&self.slot);
            }
        }
    }

    pub fn is_wal(&self) -> bool {
        self.mode() == JournalMode::Wal
    }

    /// Whether a new reader sees everything up to the entry of this index (Rule 18).
    pub fn shows(&self, index: u64) -> bool {
        self.state.lock().gate.shows(index)
    }

    /// Waits until it [shows](Self::shows) this entry, which the log has applied.
    pub async fn until_shown(&self, index: u64) {
        loop {
            let changed = self.applied.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if self.shows(index) {
                return;
            }
            changed.await;
        }
    }

    /// For how long what the log has applied waits to be shown here.
    pub fn delay(&self) -> Duration {
        let since = self.state.lock().gate.behind_since();
        since.map(|since| self.shared.now().saturating_sub(since)).unwrap_or_default()
    }
}
