//! Write-behind for one database: a COMMIT returns before the Raft log has accepted it.
//!
//! A [`Database`] is one replicated database on this node. Its `store` has the files on disk, `shared` is the node's
//! context, and a mutex guards its [`State`]: the open file `handles`, and the `gate`, the state machine of its locks.
//!
//! A commit that has returned early is *pending*. The frames of the pending commits are the [*tail*](super::tail) of
//! the WAL. Each commit goes through these steps:
//!
//! 1. [`Database::write_behind_queue`] decides whether it may be pending. If so, it returns the application's queue
//!    ([`PendingChanges`]). There is one for each *epoch*, which is one run of the application on this node.
//! 2. [`Database::add_pending_commit`] writes the commit frame, and the COMMIT returns.
//! 3. The queue sends the commits of all the application's databases in one log entry, a *bundle*. It calls this
//!    database's [`PendingDatabase`] methods: `build_part` for its part of the bundle, and then `note_sent`.
//! 4. If the log accepts the bundle, the queue calls `accept`, which records the commits as committed.
//! 5. If the log refuses it, because the application has moved to another node, the queue calls `refuse`. That tells
//!    the gate, which then starts [`Database::undo_tail`].
//!
//! If no quorum answers for a while, the queue calls `sync_to_disk`, so that a power loss does not destroy the commits.
//! That also writes the *sync marker*, a file that tells a start after a reboot to save a copy of the tail.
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

use super::commit_frame_write::CommitFrameWrite;
use super::deferred::Deferred;
use super::error_log::ALREADY_LOGGED;
use super::lifecycle::Database;
use super::ltx_builder::LtxBuilder;
use super::page_source::PageSource;
use super::staging::payload_bytes;
use super::state::State;
use crate::counters::count;
use crate::file_api::Errno;
use crate::pending::{BundlePart, PendingChanges, PendingDatabase};
use litefs_py_base::{EntryId, TransactionId};
use litefs_py_logic::gate::{Event, Tail};
use litefs_py_logic::pending::Frames;
use litefs_py_logic::sqlite::WalTip;
use litefs_py_store::TailStage;

impl Database {
    /// Step 1: returns the queue that takes this transaction, if it may be pending. If not, the caller takes the normal
    /// path, on which the COMMIT waits for the log and any error is reported. `write` is the program's write to the WAL
    /// that completes the commit frame.
    pub(super) fn write_behind_queue(
        &self,
        state: &State,
        write: CommitFrameWrite<'_>,
    ) -> Option<Arc<PendingChanges>> {
        let transaction = write.transaction;
        // There is an epoch only if the database belongs to an application that runs on this node.
        let epoch = self.shared.sole_writer_epoch(self.name.as_str().as_bytes())?;
        // `latest_frames` has one element for each changed page.
        let bytes = transaction.latest_frames.len() as u64 * u64::from(transaction.page_size);
        let queue = self.shared.pending.write_behind_queue(epoch, &self.name, bytes)?;
        let may_be_pending = self.may_join_tail(state, transaction)
            // A tail never mixes two epochs. Ordinary commits that wait to share a log entry (a group commit) also form
            // a tail. Theirs has a reserved epoch, so this test excludes it too.
            && self.store.history().tail().is_none_or(|tail| tail.epoch == epoch)
            // Page 1 must still have a SQLite header. That is checked now, because nothing may fail after the COMMIT
            // has returned.
            && write.keeps_sqlite_header(&self.store);
        may_be_pending.then_some(queue)
    }

    /// Step 2: performs the write that completes the transaction, and adds the commit to `queue`. Returns the number of
    /// bytes written.
    pub(super) fn add_pending_commit(
        self: &Arc<Self>,
        state: &mut State,
        queue: &Arc<PendingChanges>,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        // With `synchronous=FULL`, a COMMIT still waits for the log, in its `fsync`. A program that has loaded this
        // project's native library may be skipping its syncs, so it is told through shared memory to send them.
        if let Some(cache) = state.lock_caches.of_writer(&state.gate) {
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

    /// Step 5: marks the tail as refused, and fences the programs that can have seen it.
    fn refuse_tail(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        count(&self.shared.counters.refused);
        state.handles.fence_all();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        self.store.history().set_tail_stage(TailStage::Refused);
        // The gate starts `undo_tail` as soon as no program holds the write lock.
        self.step_gate(state, Event::TailRefused, deferred);
    }
}

impl PendingDatabase for Database {
    /// Step 3: encodes the pending commits in `frames` as one transaction in LTX, the log's format for changed pages.
    /// Returns `None` if the database has been deleted.
    fn build_part(&self, frames: &Frames) -> Option<BundlePart> {
        let source = PageSource::Tail(frames);
        let base = self.store.committed_position();
        let built =
            LtxBuilder { storage: &self.storage, source, base, keeps_modification_time: false }
                .build();
        if self.state.is_deleted() {
            return None;
        }
        let (Ok(Some(built)), Some(incarnation)) = (built, self.store.incarnation()) else {
            // The builder has logged the reason. This stops the daemon, and the next one tries again.
            self.storage.error_log().exit_to_recover("reading pending commits", &ALREADY_LOGGED);
        };
        let database = self.name.clone();
        // `preview` has the new transaction number and page checksums, which the store adopts if the log accepts the
        // bundle. `incarnation` tells this database from earlier ones of its name, and `tip` is where `frames` end.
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
        self.sync_tail_with_marker();
    }
}
