//! What follows a commit point: the transaction goes to the cluster, and the withheld operation is done and
//! answered, or failed, by the verdict.
//!
//! Rule 7: everything that can fail came before the quorum (space was reserved, the pages were
//! read); what fails after it all the same stops the process, and the next start recovers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::runtime::{Handle, RuntimeFlavor};

use super::kept;
use super::state::{Database, Later, State};
use super::transaction::{Built, is_large};
use super::writing::{Follow, Withheld};
use crate::capture::WalCapture;
use crate::cluster::{Command, Payload, Verdict};
use crate::commit::consensus::propose::Event;
use crate::commit::consensus::stage::StagedPayload;
use crate::commit::counters::count;
use crate::commit::file_api::{Errno, FileKind};
use crate::commit::gate;
use crate::commit::stop::stop_to_recover;
use crate::core::ports::KernelCache;
use crate::core::{EntryId, Incarnation, TransactionId};

impl Database {
    /// The operation that completes a transaction: its pages are gathered and put to the cluster.
    pub(in crate::commit) fn commit(
        self: &Arc<Self>,
        state: &mut State,
        mut withheld: Withheld,
        later: &mut Later,
    ) {
        let Some(base) = state.writing.as_ref().map(|writing| writing.base) else {
            return withheld_failed(withheld, Errno(libc::EIO), later);
        };
        if let Withheld::Journal { commit, .. } = &mut withheld
            && let Err(error) = self.prepare_first_page(state, commit)
        {
            return withheld_failed(withheld, self.errno(&error), later);
        }
        self.step_in(state, gate::Event::CommitPoint, later);
        if let Some(inherited) =
            state.writing.as_mut().and_then(|writing| writing.inherited.as_mut())
        {
            inherited.withheld = Some(withheld);
            return self.finish_inherited(state, later);
        }
        let settings = self.shared.settings.now();
        if !is_large(&withheld, &settings, self.store.page_size()) {
            let built = self.build(base, &withheld);
            return self.propose(state, withheld, built, later);
        }
        // A large one is read and staged without the mutex that readers need.
        later.task(self, move |database| {
            let built = database.build(base, &withheld);
            let mut later = Later::default();
            let mut state = database.state.lock();
            database.propose(&mut state, withheld, built, &mut later);
            drop(state);
            later.run(database);
        });
    }

    pub(in crate::commit) fn propose(
        self: &Arc<Self>,
        state: &mut State,
        withheld: Withheld,
        built: Result<Option<Built>, Errno>,
        later: &mut Later,
    ) {
        let built = match built {
            Ok(Some(built)) => built,
            // Nothing changed: the journal of a ROLLBACK, or the repeat of what is there (Rule 8).
            Ok(None) => {
                self.finish_unchanged(withheld, later);
                self.step_in(state, gate::Event::NothingChanged, later);
                return self.follow_anew(state, false);
            }
            Err(errno) => {
                withheld_failed(withheld, errno, later);
                self.step_in(state, gate::Event::Refused, later);
                return self.follow_anew(state, true);
            }
        };
        let Some(writing) = state.writing.as_mut() else {
            return withheld_failed(withheld, Errno(libc::EIO), later);
        };
        let settings = self.shared.settings.now();
        let limit = match &withheld {
            Withheld::WalWrite { .. } => settings.commit_timeout,
            // A held unlink blocks every open in the folder.
            Withheld::Journal { .. } => settings.unlink_timeout,
        };
        writing.withheld = Some((withheld, built.change));
        let bytes = match &built.payload {
            Payload::Inline(bytes) => bytes.len() as u64,
            Payload::Staged { len, .. } => *len,
        };
        self.shared.counters.committed_bytes.fetch_add(bytes, Ordering::Relaxed);
        let staged = StagedPayload::of(&built.payload);
        let (database, incarnation) = (self.name.clone(), state.gate.incarnation);
        let me = Arc::clone(self);
        let make = move |id| {
            // Before it can be committed: the next daemon asks what became of it.
            kept::keep_proposal(&me.store, id, built.new);
            // Rule 54. This is checked after the id was taken. If the fence comes later, the log refuses that id.
            if me.is_writer_fenced.load(Ordering::SeqCst) {
                return Command::Abandon { id };
            }
            Command::Commit(crate::cluster::Commit {
                id,
                database,
                incarnation,
                base: built.base,
                new: built.new,
                page_size: built.page_size,
                pages: built.pages,
                payload: built.payload,
            })
        };
        let database = Arc::clone(self);
        let since = Instant::now();
        let on_event = Box::new(move |id, event| {
            database.shared.counters.latency.add(since.elapsed());
            database.on_event(id, event);
        });
        self.shared.proposer.submit(staged, make, limit, on_event);
    }

    fn finish_unchanged(self: &Arc<Self>, withheld: Withheld, later: &mut Later) {
        match withheld {
            Withheld::WalWrite { offset, data, reply, .. } => {
                let len = data.len() as u32;
                let result = self.write_bytes(FileKind::Wal, offset, &data).map(|()| len);
                later.answer(reply, result);
            }
            Withheld::Journal { end, answer, .. } => {
                self.drop_and_end(end, answer, later);
            }
        }
    }

    fn on_event(self: &Arc<Self>, id: TransactionId, event: Event) {
        let mut later = Later::default();
        let mut state = self.state.lock();
        match event {
            Event::TimedOut => self.outcome_open(&mut state, id, &mut later),
            Event::NotProposed => {
                count(&self.shared.counters.refused);
                tracing::info!(database = %self.name, "no leader took the transaction in time");
                self.refused(&mut state, &mut later);
            }
            Event::Verdict {
                verdict: Verdict::Accepted { incarnation, .. },
                entry,
                late: false,
                ..
            } => {
                self.accepted(&mut state, incarnation, entry, &mut later);
            }
            Event::Verdict { verdict: Verdict::Refused(reason), late: false, .. } => {
                count(&self.shared.counters.refused);
                tracing::info!(database = %self.name, %id, %reason, "transaction refused");
                self.refused(&mut state, &mut later);
            }
            // The application was told EIO; accepted, it is applied like another node's.
            Event::Verdict { verdict, late: true, .. } => {
                tracing::warn!(database = %self.name, %id, ?verdict, "indeterminate transaction settled");
                self.step_in(&mut state, gate::Event::Settled, &mut later);
                self.follow_anew(&mut state, true);
            }
        }
        drop(state);
        later.run(self);
    }

    pub(in crate::commit) fn accepted(
        self: &Arc<Self>,
        state: &mut State,
        incarnation: Incarnation,
        entry: EntryId,
        later: &mut Later,
    ) {
        let withheld = state.writing.as_mut().and_then(|writing| writing.withheld.take());
        let Some((withheld, change)) = withheld else { return };
        count(&self.shared.counters.committed);
        let large = is_large(&withheld, &self.shared.settings.now(), self.store.page_size());
        match withheld {
            Withheld::WalWrite { offset, data, transaction, reply } => {
                if self.write_bytes(FileKind::Wal, offset, &data).is_err() {
                    self.stop_after_quorum("writing the commit frame", &"see above");
                }
                let mut adopted = self.store.adopt(&change, entry, transaction.tip);
                if state.writing.as_ref().is_some_and(|writing| writing.has_own_index) {
                    let tip = Some(transaction.tip);
                    adopted = adopted.and_then(|()| self.store.index_for_application(tip));
                }
                if let Err(error) = adopted {
                    self.stop_after_quorum("taking over a commit", &error);
                }
                later.answer(reply, Ok(data.len() as u32));
            }
            Withheld::Journal { end, answer, .. } => {
                let leaves_wal = state.writing.as_ref().and_then(|writing| writing.leaves_wal);
                if let Some(leaves) = leaves_wal {
                    self.choose_journal(leaves);
                }
                let write = || self.store.overlay_commit(&change, entry);
                let written = if large { beside_tasks(write) } else { write() };
                if let Err(error) = written.and_then(|()| self.read_on_without_wal(state)) {
                    self.stop_after_quorum("writing the pages", &error);
                }
                if self.end_journal(&end).is_err() {
                    self.stop_after_quorum("ending the journal", &"see above");
                }
                let is_next = state.writing.as_ref().is_some_and(|writing| writing.is_next);
                if is_next || leaves_wal.is_some() {
                    // The kernel has the first page as the application wrote it.
                    later.task(self, move |database| {
                        database.kernel_cache().invalidate(0, 1);
                        answer.give(Ok(()));
                    });
                } else {
                    later.reply(answer, Ok(()));
                }
            }
        }
        let event = gate::Event::Committed { incarnation, index: entry.index };
        self.step_in(state, event, later);
    }

    fn refused(self: &Arc<Self>, state: &mut State, later: &mut Later) {
        let withheld = state.writing.as_mut().and_then(|writing| writing.withheld.take());
        if let Some((withheld, _)) = withheld {
            withheld_failed(withheld, Errno(libc::EIO), later);
        }
        self.step_in(state, gate::Event::Refused, later);
        self.follow_anew(state, true);
    }

    /// No verdict in time: EIO with the outcome open. The lock stays until the log says.
    fn outcome_open(self: &Arc<Self>, state: &mut State, id: TransactionId, later: &mut Later) {
        let withheld = state.writing.as_mut().and_then(|writing| writing.withheld.take());
        if let Some((withheld, _)) = withheld {
            tracing::warn!(
                database = %self.name, pid = state.gate.hold.as_ref().map(|hold| hold.pid), %id,
                "COMMIT was answered with an error, its outcome open (indeterminate)"
            );
            withheld_failed(withheld, Errno(libc::EIO), later);
        }
        self.step_in(state, gate::Event::OutcomeOpen, later);
    }

    /// A writer with a rollback journal was told EIO with the outcome open, and has let go (or died): nobody
    /// reads what it wrote (invisible-until-committed). Should it be committed after all, the log brings it.
    pub(in crate::commit) fn hide_changes(self: &Arc<Self>) {
        if self.state.lock().gate.has_hidden_changes() {
            self.drop_uncommitted();
            self.step(gate::Event::ChangesHidden);
        }
    }

    /// Of a writer that was killed, refused or rolled back half-way.
    pub(in crate::commit) fn remove_changes(self: &Arc<Self>) {
        self.drop_uncommitted();
        let mut later = Later::default();
        let mut state = self.state.lock();
        state.writing = None;
        self.step_in(&mut state, gate::Event::ChangesRemoved, &mut later);
        drop(state);
        later.run(self);
    }

    /// Rule 8: the overlay goes, the kernel forgets what it saw, and the journal goes, so that nobody
    /// plays it back. Rule 16: never from a FUSE worker.
    fn drop_uncommitted(&self) {
        self.store.overlay_drop();
        self.kernel_cache().invalidate(0, 0);
        if let Err(error) = self.store.remove_journal() {
            self.failed("removing a dead writer's journal", &error);
        }
    }

    /// Rule 2: what was committed is made visible here, if its writer did not.
    pub(in crate::commit) fn end_write(
        &self,
        state: &mut State,
        pid: u32,
        committed: bool,
        later: &mut Later,
    ) {
        let Some(writing) = state.writing.take() else { return };
        let Follow::Wal(capture) = &writing.follow else { return };
        if state.gate.life == gate::Life::Deleted {
            // Its files may be closed, and nobody reads it any more.
            return;
        }
        // Also repairs a header that a dying writer left half-written (Rule 3).
        let published = if writing.has_own_index {
            self.store.index_for_application(capture.tip())
        } else {
            self.store.publish_if_needed()
        };
        if let Err(error) = published {
            self.stop_after_quorum("publishing a committed transaction", &error);
        }
        self.nothing_got_by(pid, capture);
        if committed {
            later.checkpoint |= self.wants_checkpoint();
            self.offer_read_mark(state);
        }
    }

    /// invisible-until-committed: what the writer put into the wal-index is what was committed. Else it
    /// believes in a transaction that no other node will ever have; better that it hears of it.
    fn nothing_got_by(&self, pid: u32, capture: &WalCapture) {
        let missed = self.store.wal_tip().map(|live| capture.missed(live));
        if !matches!(missed, Ok(false)) {
            tracing::error!(
                database = %self.name, pid, ?missed,
                "a transaction was made visible here that the cluster has not committed: please report \
                 this with the program's version of SQLite; stopping, the next start takes it back"
            );
            stop_to_recover();
        }
    }

    pub(in crate::commit) fn kernel_cache(&self) -> Arc<dyn KernelCache> {
        Arc::clone(&self.cache.read())
    }
}

/// Does what takes long on a thread of the runtime: its other tasks go on elsewhere meanwhile.
fn beside_tasks<T>(work: impl FnOnce() -> T) -> T {
    let flavor = Handle::try_current().map(|runtime| runtime.runtime_flavor());
    match flavor {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Fails the withheld operation: SQLite rolls back.
pub(in crate::commit) fn withheld_failed(withheld: Withheld, errno: Errno, later: &mut Later) {
    match withheld {
        Withheld::WalWrite { reply, .. } => later.answer(reply, Err(errno)),
        Withheld::Journal { answer, .. } => later.reply(answer, Err(errno)),
    }
}
