//! Write-behind for one database: a COMMIT returns before the Raft log has accepted it.
//!
//! Such a commit is *pending*, and the frames of the pending commits are the [*tail*](super::tail) of the WAL:
//!
//! 1. [`Database::write_behind_queue`] decides whether it may be pending. If so, it returns the application's queue
//!    ([`PendingChanges`]). There is one for each *epoch*, which is one run of the application on this node.
//! 2. [`Database::add_pending_commit`] writes the commit frame, and the COMMIT returns.
//! 3. The queue sends the commits of all the application's databases in one log entry, a *bundle*. It calls back
//!    through [`PendingDatabase`], at the end of this file, for this database's part and with the outcome.
//! 4. If the log accepts the bundle, the commits are recorded as committed. Otherwise they are undone.
//!
//! If no quorum answers for a while, the queue has the tail synced to this node's disk, with a *marker* file. After a
//! reboot, the marker makes the daemon save a copy of the tail.
//!
//! Replies to programs go into `deferred`, which sends them when the database's mutex is released.
//!
//! # Rules
//! - **A refused bundle ends the application's run.** The node *fences* every handle that can have seen the tail, so
//!   that it never writes again. It saves a copy of the tail for the operator, and undoes the tail before it applies
//!   anything else. The application's clients, whose responses are held until a quorum has the commits, are
//!   disconnected without a response. Without this, a reader keeps rows that never existed.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::SystemTime;

use super::deferred::Deferred;
use super::lifecycle::Database;
use super::ltx_builder::{LtxBuilder, PageSource};
use super::staging::payload_bytes;
use super::state::State;
use super::tail::CommitFrameWrite;
use crate::counters::count;
use crate::file_api::Errno;
use crate::pending::{BundlePart, InheritedCommits, PendingChanges, PendingDatabase};
use litefs_py_base::{EntryId, TransactionId};
use litefs_py_logic::gate::{Event, Tail};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::{StoreError, TailStage, WalTail};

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
        let epoch = self.shared.sole_writer_epoch(self.name.as_str().as_bytes())?;
        // `latest` has one element for each changed page.
        let bytes = transaction.latest.len() as u64 * u64::from(transaction.page_size);
        let queue = self.shared.pending.write_behind_queue(epoch, &self.name, bytes)?;
        let source = PageSource::Withheld { transaction, offset, data };
        let may_be_pending = self.may_join_tail(state, transaction)
            // A tail never mixes the commits of two runs, or write-behind with a group.
            && self.store.history().tail().is_none_or(|tail| tail.epoch == epoch)
            // The header is checked now, because nothing may fail after the COMMIT has returned.
            && source.keeps_sqlite_header(&self.store);
        may_be_pending.then_some(queue)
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

    /// Marks the tail as refused, and fences the programs that can have seen it. The caller holds the mutex.
    fn refuse_tail(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        count(&self.shared.counters.refused);
        state.handles.fence_all();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        self.store.history().set_tail_stage(TailStage::Refused);
        self.step_gate(state, Event::TailRefused, deferred);
    }

    /// Saves a copy of the refused commits for the operator, because the application was told that they had succeeded.
    pub(super) fn set_tail_aside(&self) {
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

    /// Removes the marker file, now that the tail has ended.
    pub(super) fn remove_sync_marker(&self) {
        if self.may_have_sync_marker.swap(false, Ordering::SeqCst) {
            self.store.tail().clear_overdue();
        }
    }

    /// The write-behind commits that the previous daemon has left pending, with their epoch. Returns `None` if there
    /// are none. If the log had already refused them, this starts to undo them, and also returns `None`.
    pub(crate) fn take_over_tail(
        self: &Arc<Self>,
    ) -> Result<Option<(u64, InheritedCommits)>, StoreError> {
        let tail = self.store.history().tail().filter(|tail| !tail.is_group());
        let Some(WalTail { epoch, base_frame, tip, stage, .. }) = tail else { return Ok(None) };
        // The previous daemon may have left the marker file.
        self.may_have_sync_marker.store(true, Ordering::SeqCst);
        let frames_to = |tip| self.store.tail().latest_frames(base_frame, tip);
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
        let source = PageSource::Pending(frames);
        let base = self.store.head();
        let built = LtxBuilder { storage: &self.storage, source, base, keeps_time: false }.build();
        if self.monitor.is_deleted() {
            return None;
        }
        let (Ok(Some(built)), Some(incarnation)) = (built, self.store.incarnation()) else {
            // The builder has logged the reason. This stops the daemon, and the next one tries again.
            self.storage.error_log().exit_to_recover("reading pending commits", &"see above");
        };
        let database = self.name.clone();
        Some(BundlePart {
            database,
            incarnation,
            payload: built.payload,
            change: built.preview,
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
                self.remove_sync_marker();
            }
        });
    }

    fn refuse(self: Arc<Self>) {
        self.with_state(|state, deferred| self.refuse_tail(state, deferred));
    }

    fn sync_to_disk(&self) {
        // This syncs the files, and writes the marker file.
        let synced = self.store.tail().sync_overdue();
        self.may_have_sync_marker.store(true, Ordering::SeqCst);
        if let Err(error) = synced {
            tracing::warn!(database = %self.name, %error, "commits that only this node has cannot be synced to its disk");
        }
        // The verdict may have come during the sync, and found no marker to remove.
        if self.store.history().tail().is_none() {
            self.remove_sync_marker();
        }
    }
}
