//! Handles the *pending* commits of one database: those that are written to the WAL before their *verdict*, the Raft
//! log's decision to accept or refuse them. Their frames are the *tail* of the WAL.
//!
//! Commits become pending if their application runs with write-behind, or if they join a
//! [group commit](super::group_commits). With write-behind, a commit takes these steps:
//!
//! 1. [`Database::write_behind_queue`] decides whether it may be pending. If so, it returns the application's queue
//!    ([`PendingChanges`]). There is one for each *epoch*, which is one run of the application on this node.
//! 2. [`Database::add_pending_commit`] writes the commit frame, and the COMMIT returns.
//! 3. The queue sends the commits of all the application's databases in one log entry, a *bundle*. It calls back
//!    through [`PendingDatabase`], at the end of this file, for this database's part and with the verdict.
//! 4. [`Database::accept_tail`] records the commits as committed. Or [`Database::refuse_tail`] marks them as refused,
//!    and [`Database::undo_tail`] later restores the committed pages.
//!
//! Each step tells the *gate*, the state machine with the database's locks, through `step_locked`.
//!
//! # Rules
//! - **A refused bundle ends the application's run.** The node *fences* every handle that can have seen the tail, so
//!   that it never writes again. It saves a copy of the tail for the operator, and undoes the tail before it applies
//!   anything else. The application's clients, whose responses are held until a quorum has the commits, are
//!   disconnected without a response. Without this, a reader keeps rows that never existed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use super::lifecycle::Database;
use super::locking;
use super::ltx_builder::{LtxBuilder, PageSource};
use super::monitor::Deferred;
use super::staging::payload_bytes;
use super::state::State;
use crate::counters::count;
use crate::file_api::{Errno, FileKind};
use crate::pending::{BundlePart, InheritedCommits, PendingChanges, PendingDatabase, Suspension};
use litefs_py_base::{EntryId, TransactionId};
use litefs_py_logic::capture::WalTransaction;
use litefs_py_logic::gate::{Event, Tail};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::{Preview, StoreError, TailStage, WalTail};

/// An application's write to the WAL that completes a transaction, and has not been performed yet.
#[derive(Clone, Copy)]
pub struct CommitFrameWrite<'a> {
    pub transaction: &'a WalTransaction,
    pub offset: u64,
    pub data: &'a [u8],
}

impl Database {
    /// Returns the write-behind queue that takes this transaction, if it may be pending. If not, the caller takes the
    /// normal path, on which the COMMIT waits for its verdict and any error is reported.
    pub(super) fn write_behind_queue(
        &self,
        state: &State,
        write: CommitFrameWrite<'_>,
    ) -> Option<Arc<PendingChanges>> {
        let CommitFrameWrite { transaction, offset, data } = write;
        // There is an epoch only if the database belongs to an application that runs on this node.
        let epoch = self.shared.own_epoch(self.name.as_str().as_bytes())?;
        // `latest` has one element for each changed page.
        let bytes = transaction.latest.len() as u64 * u64::from(transaction.page_size);
        let queue = self.shared.pending.write_behind_queue(epoch, &self.name, bytes)?;
        let source = PageSource::Write { transaction, offset, data };
        let may_be_pending = self.may_join_tail(state, transaction)
            // A tail never mixes the commits of two runs, or write-behind with a group.
            && self.store.history().tail().is_none_or(|tail| tail.epoch == epoch)
            // The header is checked now, because nothing may fail after the COMMIT has returned.
            && source.leaves_a_database(&self.store);
        may_be_pending.then_some(queue)
    }

    /// Whether the writer's transaction may be added to the WAL's tail.
    pub(super) fn may_join_tail(&self, state: &State, transaction: &WalTransaction) -> bool {
        // A withdrawn group is a group commit that was undone. Readers may still ask for its frames until the WAL is
        // restarted and gets new salts. The store remembers only one such group, so no new tail begins before that.
        let withdrawn = self.store.history().withdrawn_group();
        !transaction.latest.is_empty()
            && state.gate.may_become_pending()
            && withdrawn.is_none_or(|group| group.salts != transaction.tip.salts)
            && !self.is_writer_fenced.load(Ordering::SeqCst)
            // A process whose lock on an ordinary file has expired must not commit: another node may be doing its work.
            && !state.gate.hold.is_some_and(|hold| locking::has_lost_lock(&self.storage, hold.pid))
    }

    /// Performs the write that completes a transaction of an application with write-behind, and adds the commit to
    /// `queue`. Returns the number of bytes written.
    pub(super) fn add_pending_commit(
        self: &Arc<Self>,
        state: &mut State,
        queue: &Arc<PendingChanges>,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        if let Some(cache) = state.lock_caches.of_writer(&state.gate) {
            // This project's native library can skip the writer's syncs. It has to send them from now on, because with
            // `synchronous=FULL` the sync is what waits for the verdict.
            cache.demand_syncs();
        }
        let written = self.add_to_tail(state, queue.epoch(), write, deferred)?;
        let frames = Frames::from_transaction(write.transaction);
        let is_added = queue.add_commit(&self.name, Weak::clone(&self.weak_self) as _, frames);
        if !is_added {
            // The log has just refused an earlier bundle, on which this commit builds.
            self.refuse_tail(state, deferred);
            return Err(Errno(libc::EIO));
        }
        Ok(written)
    }

    /// Performs the write that completes a transaction, which is pending from then on. Returns the number of bytes
    /// written.
    pub(super) fn add_to_tail(
        self: &Arc<Self>,
        state: &mut State,
        epoch: u64,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        let CommitFrameWrite { transaction, offset, data } = write;
        let WalTransaction { page_size, pages, first_frame, last_frame, tip, .. } = *transaction;
        // If the writer dies, the daemon has to enter the commit into the wal-index, and a full disk must not stop
        // that. So the space is reserved now.
        let reserved = self.store.reserve(page_size, pages, last_frame - first_frame + 1);
        let written = reserved
            .map_err(|error| self.storage.log().errno(&error))
            .and_then(|()| self.storage.write_bytes(FileKind::Wal, offset, data));
        if let Err(errno) = written {
            self.step_locked(state, Event::Refused, deferred);
            return Err(errno);
        }
        self.store.history().add_pending(epoch, first_frame, tip);
        self.step_locked(state, Event::Pending { last_frame }, deferred);
        // This prepares a read mark for a writer that keeps its lock for the next transaction.
        self.offer_next_read_mark(state, tip);
        Ok(data.len() as u32)
    }

    /// Records that this log entry has committed the pending commits up to `tip`. `change` has the position and the
    /// page checksums that they lead to.
    pub(super) fn accept_tail(
        self: &Arc<Self>,
        state: &mut State,
        change: &Preview,
        entry: EntryId,
        tip: WalTip,
        deferred: &mut Deferred,
    ) {
        if let Err(error) = self.store.history().adopt_pending(change, entry, tip) {
            self.storage.log().stop_after_quorum("recording pending commits", &error);
        }
        count(&self.shared.counters.committed);
        // A transaction that is being written on top of the tail now has a committed base.
        if let Some(transaction) = &mut state.transaction {
            transaction.base = change.position;
        }
        let event = Event::TailCommitted { last_frame: tip.frame, index: entry.index };
        self.step_locked(state, event, deferred);
    }

    /// Keeps further commits from becoming pending, until the result is dropped.
    pub(crate) fn suspend_pending(&self) -> Suspension {
        let suspension = self.shared.pending.suspend(Some(&self.name));
        // A commit that has just passed the check for a suspension holds the mutex until it is in the tail. Taking the
        // mutex waits for such a commit.
        drop(self.state.lock());
        suspension
    }

    /// Like [`Self::suspend_pending`], and also blocks until the tail has ended or a timeout has passed.
    pub(crate) fn without_tail(&self) -> Suspension {
        self.file_upkeep().without_tail()
    }

    /// Marks the tail as refused, and fences the programs that can have seen it. The caller holds the mutex.
    fn refuse_tail(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        count(&self.shared.counters.refused);
        state.handles.fence_all();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        self.store.history().set_tail_stage(TailStage::Refused);
        self.step_locked(state, Event::TailRefused, deferred);
    }

    /// Undoes a refused tail with further frames that restore the committed pages. The gate has locked out all writers.
    pub(super) fn undo_tail(self: &Arc<Self>) {
        // The COMMITs of a group have not returned, so no copy of them is needed.
        if self.group_tail().is_none() {
            self.set_tail_aside();
        }
        if let Err(error) = self.store.tail().undo() {
            // The files of a deleted database may be closed, and need no undo.
            if self.state.is_deleted() {
                return;
            }
            self.storage.log().stop_after_quorum("undoing refused commits", &error);
        }
        self.forget_synced_tail();
        self.with_state(|state, deferred| {
            self.end_group(state);
            self.step_locked(state, Event::TailUndone, deferred);
        });
    }

    /// Saves a copy of the refused commits for the operator, because the application was told that they had succeeded.
    fn set_tail_aside(&self) {
        match self.store.tail().set_aside(SystemTime::now()) {
            Ok(None) => {}
            Ok(Some(kept)) => {
                count(&self.shared.counters.set_aside);
                tracing::warn!(
                    database = %self.name, kept = %kept.display(),
                    "the application has moved before its last commits were replicated; they are set aside"
                );
            }
            Err(error) => tracing::warn!(
                database = %self.name, %error,
                "the application has moved before its last commits were replicated; they are dropped without a copy"
            ),
        }
    }

    /// Removes the marker file that [`PendingDatabase::sync_to_disk`] has written, now that the tail has ended. After a
    /// reboot, that marker would make the daemon save a copy of the tail.
    fn forget_synced_tail(&self) {
        if self.is_tail_synced.swap(false, Ordering::SeqCst) {
            self.store.tail().clear_overdue();
        }
    }

    /// The write-behind commits that the previous daemon has left pending, with their epoch. Returns `None` if there
    /// are none. If the log had already refused them, this starts to undo them, and also returns `None`.
    pub(crate) fn inherited_tail(
        self: &Arc<Self>,
    ) -> Result<Option<(u64, InheritedCommits)>, StoreError> {
        let tail = self.store.history().tail().filter(|tail| !tail.is_group());
        let Some(WalTail { epoch, base_frame, tip, stage, .. }) = tail else { return Ok(None) };
        // The previous daemon may have left the marker file.
        self.is_tail_synced.store(true, Ordering::SeqCst);
        let frames_to = |tip| self.store.tail().between(base_frame, tip);
        let sent = match stage {
            TailStage::Unsent => None,
            TailStage::Sent { id, tip } => Some((id, frames_to(tip)?)),
            TailStage::Refused => {
                Arc::clone(self).refuse();
                return Ok(None);
            }
        };
        let database = Weak::clone(&self.weak_self) as _;
        Ok(Some((
            epoch,
            InheritedCommits { name: self.name.clone(), database, frames: frames_to(tip)?, sent },
        )))
    }
}

impl PendingDatabase for Database {
    fn build_part(&self, frames: &Frames) -> Option<BundlePart> {
        let source = PageSource::Frames(frames);
        let base = self.store.head();
        let built = LtxBuilder { storage: &self.storage, source, base, keeps_time: false }.build();
        if self.state.is_deleted() {
            return None;
        }
        let (Ok(Some(built)), Some(incarnation)) = (built, self.store.incarnation()) else {
            // The builder has logged the reason. This stops the daemon, and the next one tries again.
            self.storage.log().stop_after_quorum("reading pending commits", &"see above");
        };
        let database = self.name.clone();
        Some(BundlePart {
            database,
            incarnation,
            payload: built.payload,
            change: built.change,
            tip: frames.tip,
        })
    }

    fn note_sent(&self, id: TransactionId, tip: WalTip) {
        self.store.history().set_tail_stage(TailStage::Sent { id, tip });
    }

    fn accept(self: Arc<Self>, part: &BundlePart, entry: EntryId) {
        self.with_state(|state, deferred| {
            let bytes = payload_bytes(&part.payload);
            self.shared.counters.committed_bytes.fetch_add(bytes, Ordering::Relaxed);
            self.accept_tail(state, &part.change, entry, part.tip, deferred);
            if state.gate.tail == Tail::Empty {
                self.forget_synced_tail();
            }
        });
    }

    fn refuse(self: Arc<Self>) {
        self.with_state(|state, deferred| self.refuse_tail(state, deferred));
    }

    fn sync_to_disk(&self) {
        // This syncs the files, and writes the marker file.
        let synced = self.store.tail().sync_overdue();
        self.is_tail_synced.store(true, Ordering::SeqCst);
        if let Err(error) = synced {
            tracing::warn!(database = %self.name, %error, "commits that only this node has cannot be synced to its disk");
        }
        // The verdict may have come during the sync, and found no marker to remove.
        if self.store.history().tail().is_none() {
            self.forget_synced_tail();
        }
    }
}
