//! Group commit: lets the commits of several connections share one entry of the Raft log, and with it one sync.
//!
//! Normally a COMMIT holds SQLite's write lock until the log has accepted or refused it, which is its *verdict*. So ten
//! waiting writers need ten round trips. A connection that has loaded this project's native library
//! (`src/native/connections.c`) can instead release the lock first, and wait for the verdict afterwards:
//!
//! 1. [`Database::joins_group`] checks that the connection has promised to wait, and that other writers are queuing.
//! 2. [`Database::add_to_group`] writes the commit frame, and the write returns at once. The commit is now *pending*.
//!    The pending commits are the *group*, and their frames are the *tail* of the WAL.
//! 3. [`Database::send_group`] proposes the pending commits as one transaction. Only one proposal is on its way at a
//!    time, so the next one has all commits that were made meanwhile.
//! 4. The connection releases the write lock, and asks for the verdict by reading the WAL at a special offset
//!    ([`Database::read_wal_when_decided`]). As a plain read, the kernel can resend this request after a restart of the
//!    daemon. Ordinary reads of a pending frame wait in the same place, so nobody sees a commit before its verdict.
//! 5. [`Database::on_group_event`] gets the verdict, and answers the waiting reads.
//!
//! If the log refuses a group, or gives no verdict within [`PENDING_TIME_MAX`], the group is *withdrawn*. The daemon
//! then appends frames that restore the committed pages, and waiting readers get those pages. A proposal that was sent
//! before the withdrawal may still be accepted, and is then applied from the log like another node's transaction.
//!
//! `state.gate` is the state machine with the database's locks, and `step_locked` passes it an event. Replies go into a
//! [`Deferred`], which sends them when the database's mutex is released.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::lifecycle::Database;
use super::locking;
use super::ltx_builder::{LtxBuilder, PageSource};
use super::monitor::Deferred;
use super::staging::payload_bytes;
use super::state::State;
use super::tail::CommitFrameWrite;
use crate::consensus::contact::SILENCE_MAX;
use crate::consensus::propose::{self, OnEvent};
use crate::consensus::wait_limit::WaitLimit;
use crate::counters::count;
use crate::file_api::{Errno, Reply, WalRead};
use litefs_py_base::{EntryId, TransactionId};
use litefs_py_logic::cluster::{Command, Commit, Refusal, Verdict};
use litefs_py_logic::gate::{Event, LifeStage, Tail};
use litefs_py_logic::group::{FrameRequest, FrameVerdict, GroupProgress, WithdrawnProposal};
use litefs_py_logic::sqlite::WalTip;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, HEADER_SIZE, frame_offset, frame_size};
use litefs_py_store::{Preview, TailStage, WalTail};

/// A group is withdrawn when its oldest commit has waited this long, so that a lost quorum does not block readers. It
/// is the time without an answer after which the node considers the quorum lost.
const PENDING_TIME_MAX: Duration = SILENCE_MAX;

/// A request for a verdict gets `EINTR` after this time. SQLite repeats it (`seekAndRead`, `os_unix.c`), unless its
/// program has been killed meanwhile.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(250);

/// What a program gets for a withdrawn frame. After `EIO`, SQLite would report a malformed database (`unixRead`).
const WITHDRAWN: Errno = Errno(libc::ECANCELED);

/// The in-memory state of a database's group. Its frames and the stage of its proposal are kept by the store, where
/// they survive a restart. Times are since the node's start.
#[derive(Default)]
pub struct CommitGroup {
    /// The reads of the WAL that wait for a verdict.
    requests: Vec<WaitingRequest>,
    /// The commits of the proposal that is on its way.
    sent: Option<Commits>,
    /// The commits that have been made since that proposal.
    unsent: Option<Commits>,
    /// The commits come from an earlier run of an application, whose handles are *fenced* (barred from writing). So
    /// they must not be proposed.
    pub is_fenced: bool,
    /// [`Database::end_long_waits`] is scheduled.
    is_timer_set: bool,
}

/// When, and by whom, some consecutive commits of a group were made.
struct Commits {
    /// When the first of the commits was made.
    since: Duration,
    /// The processes that have made the commits.
    pids: Vec<u32>,
}

/// A read of the WAL that cannot be answered before the verdict on `frame`.
struct WaitingRequest {
    read: WalRead,
    frame: u32,
    since: Duration,
    reply: Reply<Vec<u8>>,
}

impl CommitGroup {
    fn oldest_commits(&self) -> Option<&Commits> {
        self.sent.as_ref().or(self.unsent.as_ref())
    }

    /// Adds commits to those that the next proposal will have.
    fn add_commits(&mut self, commits: Commits) {
        match &mut self.unsent {
            Some(unsent) => {
                unsent.since = unsent.since.min(commits.since);
                unsent.pids.extend(commits.pids);
                unsent.pids.sort_unstable();
                unsent.pids.dedup();
            }
            None => self.unsent = Some(commits),
        }
    }
}

impl Database {
    /// The range and stage of the group's frames. It is `None` if the WAL has no tail, or if the tail belongs to
    /// write-behind, the other feature that makes commits pending.
    pub(super) fn group_tail(&self) -> Option<WalTail> {
        self.store.history().tail().filter(WalTail::is_group)
    }

    /// Whether the transaction that `write` completes may join a group, or begin one. If not, the caller takes the
    /// normal path, on which the COMMIT keeps the write lock until its verdict.
    pub(super) fn joins_group(&self, state: &State, write: CommitFrameWrite<'_>) -> bool {
        let CommitFrameWrite { transaction, offset, data } = write;
        // The native library sets these flags in the wal-index, for the connection that holds the write lock.
        let Some(writer) = self.store.wal().writer().filter(|writer| writer.awaits_verdict) else {
            return false;
        };
        let tail = self.store.history().tail();
        // Find the frame after which the next proposal will begin.
        let next_base_frame = match tail {
            // A new group pays only if other writers are queuing.
            None if writer.has_waiters => transaction.first_frame - 1,
            Some(tail) if tail.is_group() => match tail.stage {
                TailStage::Sent { tip, .. } => tip.frame,
                _ => tail.base_frame,
            },
            // Nobody is queuing, or the tail belongs to write-behind.
            _ => return false,
        };
        let proposal_bytes =
            u64::from(transaction.last_frame - next_base_frame) * u64::from(transaction.page_size);
        let path = self.name.as_str().as_bytes();
        // A transaction above `staged_above` would travel as a separate file, and a group has to fit into its entry.
        proposal_bytes <= self.shared.settings.current().staged_above
            && !state.group.is_fenced
            && self.may_join_tail(state, transaction)
            // A deletion or a checkpoint, for example, may be waiting for the tail to end.
            && !self.shared.pending.is_suspended(&self.name)
            // The next writer reads page 1 before it has the write lock, so that page may differ only in its counters.
            && PageSource::Write { transaction, offset, data }.changes_only_counters(&self.store)
            // A group is proposed at once, and would overtake earlier write-behind commits or changes of ordinary
            // files.
            && self.shared.pending.flush_commits_before(path).is_none()
            && !self.shared.pending.has_records_before(&self.name)
    }

    /// Performs the write that completes a transaction, which belongs to the group from then on. Returns the number of
    /// bytes written.
    pub(super) fn add_to_group(
        self: &Arc<Self>,
        state: &mut State,
        write: CommitFrameWrite<'_>,
        deferred: &mut Deferred,
    ) -> Result<u32, Errno> {
        let written = self.add_to_tail(state, WalTail::GROUP_EPOCH, write, deferred)?;
        // This sets a flag in the wal-index, which tells the writer's native library that it has to ask for a verdict.
        let has_group = true;
        self.store.wal().announce_group(has_group);
        let writer_pid = state.gate.hold.iter().map(|hold| hold.pid).collect();
        state.group.add_commits(Commits { since: self.shared.now(), pids: writer_pid });
        self.send_group(state, deferred);
        self.set_group_timer(state);
        Ok(written)
    }

    /// Proposes the commits of the group, unless an earlier proposal has no verdict yet.
    fn send_group(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let Some(tail) = self.group_tail().filter(|tail| tail.stage == TailStage::Unsent) else {
            return;
        };
        state.group.sent = state.group.unsent.take();
        let pids = state.group.sent.iter().flat_map(|sent| sent.pids.clone()).collect::<Vec<_>>();
        let this = Arc::clone(self);
        // A program whose lock on an ordinary file has expired must not commit: another node may be doing its work.
        let has_lost_lock =
            move || pids.iter().any(|pid| locking::has_lost_lock(&this.storage, *pid));
        let may_propose = !state.group.is_fenced && !has_lost_lock();
        let built = if may_propose { self.build_group(tail.base_frame, tail.tip) } else { None };
        let Some((change, make_commit)) = built else {
            return self.withdraw_group(state, deferred);
        };
        let make_command = |id| {
            // The id is stored before the log can accept it, so that a restarted daemon can ask for its verdict.
            self.store.history().set_tail_stage(TailStage::Sent { id, tip: tail.tip });
            Command::Commit(make_commit(id))
        };
        let limit =
            WaitLimit { has_lost_lock: Some(Arc::new(has_lost_lock)), ..self.group_limit() };
        // With `submit_external`, an accepted transaction is applied from the log unless the callback has recorded it
        // in the files. That is needed if the group is withdrawn before its verdict.
        self.shared.proposer.submit_external(
            make_command,
            limit,
            self.on_group_event(Some(change)),
        );
    }

    /// Encodes the frames after `base_frame` up to `tip` as one transaction. Returns the database's new checksums,
    /// which the store adopts if the log accepts the transaction, and a function that makes the log's command for a
    /// given id. Returns `None` if the frames cannot be read or encoded.
    fn build_group(
        &self,
        base_frame: u32,
        tip: WalTip,
    ) -> Option<(Preview, impl FnOnce(TransactionId) -> Commit + use<>)> {
        let frames = self.store.tail().between(base_frame, tip);
        // `errno` is called only because it logs the error.
        let frames = frames.inspect_err(|error| _ = self.storage.log().errno(error)).ok()?;
        let (source, base) = (PageSource::Frames(&frames), self.store.head());
        let builder = LtxBuilder { storage: &self.storage, source, base, keeps_time: false };
        let built = builder.build().ok()??;
        let (database, incarnation) = (self.name.clone(), self.store.incarnation());
        let (new, page_size, pages, payload) =
            (built.new, built.page_size, built.pages, built.payload);
        self.shared.counters.committed_bytes.fetch_add(payload_bytes(&payload), Ordering::Relaxed);
        let make_commit =
            move |id| Commit { id, database, incarnation, base, new, page_size, pages, payload };
        Some((built.change, make_commit))
    }

    /// Only the operator's timeout ends the wait for a group's verdict, because the group has no single caller.
    fn group_limit(&self) -> WaitLimit {
        WaitLimit { timeout: self.shared.settings.current().commit_timeout, ..WaitLimit::NONE }
    }

    /// Returns the callback that handles the verdict on a group's proposal. `change` comes from [`Self::build_group`].
    /// It is `None` for a proposal whose group was already withdrawn when this daemon took over.
    fn on_group_event(self: &Arc<Self>, change: Option<Preview>) -> OnEvent {
        let this = Arc::clone(self);
        Box::new(move |id, event| {
            this.with_state(|state, deferred| {
                // The end of the proposed frames, or `None` if the group has been withdrawn since the proposal.
                let sent_tip = this.group_tail().and_then(|tail| match tail.stage {
                    TailStage::Sent { id: sent_id, tip } if sent_id == id => Some(tip),
                    _ => None,
                });
                match (sent_tip, &change, event) {
                    // Accepted. The commits that were made meanwhile are proposed next.
                    (
                        Some(tip),
                        Some(change),
                        propose::Event::Verdict {
                            verdict: Verdict::Accepted { index, .. },
                            entry,
                            ..
                        },
                    ) => {
                        if let Some(sent) = state.group.sent.take() {
                            this.note_commit_wait(this.shared.now().saturating_sub(sent.since));
                        }
                        this.accept_tail(state, change, EntryId { index, ..entry }, tip, deferred);
                        this.send_group(state, deferred);
                    }
                    // The proposal was given up before it reached the log, so all commits are proposed anew.
                    (
                        Some(_),
                        Some(_),
                        propose::Event::Verdict {
                            verdict: Verdict::Refused(Refusal::Abandoned),
                            ..
                        },
                    ) => {
                        if let Some(sent) = state.group.sent.take() {
                            state.group.add_commits(sent);
                        }
                        this.store.history().set_tail_stage(TailStage::Unsent);
                        this.send_group(state, deferred);
                    }
                    // The proposal is refused or has timed out, or its group was withdrawn earlier.
                    _ => {
                        if sent_tip.is_some() {
                            this.withdraw_group(state, deferred);
                        }
                        this.record_withdrawn_outcome(id, event);
                    }
                }
                if state.gate.tail == Tail::Empty {
                    this.end_group(state);
                }
                this.answer_group_requests(state, deferred);
            });
        })
    }

    /// Stores the outcome of the proposal `id`, whose group is withdrawn. The COMMITs in that proposal are still
    /// waiting, and succeed if the log has accepted it after all.
    fn record_withdrawn_outcome(&self, id: TransactionId, event: propose::Event) {
        let history = self.store.history();
        let Some(WithdrawnProposal::Undecided { id: withdrawn_id, last_frame }) =
            history.withdrawn_group().map(|withdrawn| withdrawn.proposal)
        else {
            return;
        };
        if withdrawn_id == id {
            history.set_withdrawn_proposal(match event {
                propose::Event::Verdict { verdict: Verdict::Accepted { index, .. }, .. } => {
                    WithdrawnProposal::Accepted { index, last_frame }
                }
                propose::Event::TimedOut => WithdrawnProposal::Indeterminate,
                _ => WithdrawnProposal::Refused,
            });
        }
    }

    /// Withdraws the group. The gate then starts the task that appends the restoring frames. The commits that were
    /// already proposed may still be accepted by the log, and all others fail.
    fn withdraw_group(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        tracing::info!(database = %self.name, "a group of commits is withdrawn, because no quorum has accepted it");
        count(&self.shared.counters.refused);
        (state.group.sent, state.group.unsent) = (None, None);
        self.store.history().withdraw_group();
        self.step_locked(state, Event::TailRefused, deferred);
    }

    /// Resets the group's state, and clears the flag in the wal-index that tells writers of a group. Call it when the
    /// tail is committed or undone.
    pub(super) fn end_group(&self, state: &mut State) {
        state.group.is_fenced = false;
        let has_group = false;
        self.store.wal().announce_group(has_group);
    }

    /// Continues with the group that the previous daemon has left. Call it before the log is replayed.
    pub(crate) fn resume_group(self: &Arc<Self>) {
        // `Proposer::settle` asks the log for the verdict on a proposal of the previous daemon.
        let ask_for_verdict = |id, change| {
            let (name, on_event) = (Some(self.name.clone()), self.on_group_event(change));
            self.shared.proposer.ask_for_old_verdict(id, name, self.group_limit(), on_event);
        };
        self.with_state(|state, deferred| {
            if let Some(tail) = self.group_tail() {
                // The times and processes of the commits were not stored.
                let inherited_commits =
                    || Some(Commits { since: self.shared.now(), pids: Vec::new() });
                // A handle is fenced if it belongs to an old instance of its application.
                state.group.is_fenced = !state.handles.fenced().is_empty();
                match tail.stage {
                    TailStage::Unsent => {
                        state.group.unsent = inherited_commits();
                        self.send_group(state, deferred);
                    }
                    TailStage::Sent { id, tip } => {
                        state.group.sent = inherited_commits();
                        state.group.unsent =
                            if tip == tail.tip { None } else { inherited_commits() };
                        // The transaction is encoded again only for its checksums, and is not proposed again.
                        match self.build_group(tail.base_frame, tip) {
                            Some((change, _)) => return ask_for_verdict(id, Some(change)),
                            None => self.withdraw_group(state, deferred),
                        }
                    }
                    // The group was withdrawn, and its frames are not undone yet.
                    TailStage::Refused => self.step_locked(state, Event::TailRefused, deferred),
                }
            }
            // The proposal of a withdrawn group may still lack its verdict.
            let proposal = self.store.history().withdrawn_group().map(|group| group.proposal);
            if let Some(WithdrawnProposal::Undecided { id, .. }) = proposal {
                ask_for_verdict(id, None);
            }
        });
        self.with_state(|state, _| self.set_group_timer(state));
    }

    /// Answers a read of the WAL. It waits if it touches a pending frame of a group, or asks for the verdict on one.
    pub(super) fn read_wal_when_decided(self: &Arc<Self>, read: WalRead, reply: Reply<Vec<u8>>) {
        let frame = match read {
            // Such a read comes from the holder of the write lock, which asks for the verdict before it shows a row.
            WalRead::Provisional { offset, len } => return reply(self.read_wal_now(offset, len)),
            WalRead::Bytes { offset, len } => match self.last_group_frame_in(offset, len) {
                Some(frame) => frame,
                None => return reply(self.read_wal_now(offset, len)),
            },
            WalRead::Verdict { frame, .. } => frame,
        };
        self.with_state(|state, deferred| {
            let request = WaitingRequest { read, frame, since: self.shared.now(), reply };
            match self.group_progress(state) {
                Ok(progress) => self.answer_or_keep(state, &progress, request, deferred),
                Err(errno) => deferred.answer(request.reply, Err(errno)),
            }
            self.set_group_timer(state);
        });
    }

    /// The last frame within these bytes of the WAL that is pending in a group or withdrawn, if there is one.
    fn last_group_frame_in(&self, offset: u64, len: u32) -> Option<u32> {
        let (base_frame, last_frame) = self.store.history().group_frames()?;
        let frame_bytes = frame_size(self.store.page_size());
        // Frames count from 1, and 0 stands for the WAL's header.
        let frame_at = |wal_offset: u64| {
            wal_offset.checked_sub(HEADER_SIZE as u64).map_or(0, |bytes| bytes / frame_bytes + 1)
        };
        let last_read = frame_at(offset + u64::from(len.max(1)) - 1);
        let last = last_read.min(last_frame.into());
        let overlaps_group = last > base_frame.into() && last >= frame_at(offset);
        overlaps_group.then_some(last as u32)
    }

    /// Collects what is needed to say whether a frame is undecided, committed or withdrawn.
    fn group_progress(&self, state: &State) -> Result<GroupProgress, Errno> {
        let pending = self.group_tail().filter(|tail| tail.stage != TailStage::Refused);
        let withdrawn = self.store.tail().withdrawn_group();
        // Nothing is undone or applied in a deleted database, so no request may wait for either.
        let is_deleted = state.gate.life == LifeStage::Deleted;
        Ok(GroupProgress {
            pending: pending.map(|tail| tail.base_frame + 1..=tail.tip.frame),
            withdrawn: withdrawn.map_err(|_| WITHDRAWN)?,
            is_undone: !state.gate.tail.is_refused() || is_deleted,
            visible_index: if is_deleted { u64::MAX } else { state.gate.visible },
        })
    }

    /// Answers the requests that need not wait any more.
    pub(super) fn answer_group_requests(&self, state: &mut State, deferred: &mut Deferred) {
        if state.group.requests.is_empty() {
            return;
        }
        // If the wal-index cannot be read now, the timer tries again.
        let Ok(progress) = self.group_progress(state) else { return };
        for request in std::mem::take(&mut state.group.requests) {
            self.answer_or_keep(state, &progress, request, deferred);
        }
    }

    /// Answers the request if its frame is decided, and otherwise adds it to the waiting ones.
    fn answer_or_keep(
        &self,
        state: &mut State,
        progress: &GroupProgress,
        request: WaitingRequest,
        deferred: &mut Deferred,
    ) {
        let result = match request.read {
            WalRead::Verdict { request: kind, frame } => match progress.verdict(kind, frame) {
                FrameVerdict::Undecided => return state.group.requests.push(request),
                // The native library takes a successful read of one byte for "committed".
                FrameVerdict::Committed => Ok(vec![1]),
                FrameVerdict::Withdrawn => Err(WITHDRAWN),
            },
            WalRead::Bytes { offset, len } | WalRead::Provisional { offset, len } => {
                match progress.verdict(FrameRequest::Read, request.frame) {
                    FrameVerdict::Undecided => return state.group.requests.push(request),
                    FrameVerdict::Committed => self.read_wal_now(offset, len),
                    FrameVerdict::Withdrawn => {
                        self.read_withdrawn(progress, request.frame, offset, len)
                    }
                }
            }
        };
        deferred.answer(request.reply, result);
    }

    /// Answers a read of a withdrawn frame.
    ///
    /// SQLite reads only the page of a frame, without the frame's header (`sqlite3WalReadFrame`, wal.c). Such a read
    /// gets the last committed version of that page. Any other read comes from a program that copies the WAL. It gets
    /// the real bytes, but only once the restoring frames follow them, so that the copy does not end with the withdrawn
    /// commits.
    fn read_withdrawn(
        &self,
        progress: &GroupProgress,
        frame: u32,
        offset: u64,
        len: u32,
    ) -> Result<Vec<u8>, Errno> {
        let page_size = self.store.page_size();
        let is_page =
            offset == frame_offset(page_size, frame) + FRAME_HEADER_SIZE as u64 && len <= page_size;
        match progress.withdrawn {
            Some(withdrawn) if is_page => {
                let page = self.store.tail().page_before(withdrawn.base_frame, frame);
                let mut page = page.map_err(|error| self.storage.log().errno(&error))?;
                page.truncate(len as usize);
                Ok(page)
            }
            _ if progress.is_undone => self.read_wal_now(offset, len),
            _ => Err(WITHDRAWN),
        }
    }

    fn read_wal_now(&self, offset: u64, len: u32) -> Result<Vec<u8>, Errno> {
        super::file_operations::read_wal_bytes(self, offset, len)
    }

    /// Schedules [`Self::end_long_waits`], if commits or requests are waiting and it is not scheduled yet.
    fn set_group_timer(&self, state: &mut State) {
        let group = &mut state.group;
        let is_needed = group.oldest_commits().is_some() || !group.requests.is_empty();
        if is_needed && !group.is_timer_set {
            group.is_timer_set = true;
            self.after(INTERRUPT_INTERVAL, |this| {
                this.with_state(|state, deferred| this.end_long_waits(state, deferred));
            });
        }
    }

    /// Withdraws a group that has waited for too long, and interrupts the old requests for a verdict.
    fn end_long_waits(self: &Arc<Self>, state: &mut State, deferred: &mut Deferred) {
        let now = self.shared.now();
        if state.group.oldest_commits().is_some_and(|oldest| oldest.since + PENDING_TIME_MAX <= now)
        {
            self.withdraw_group(state, deferred);
        }
        self.answer_group_requests(state, deferred);
        let is_due = |request: &mut WaitingRequest| {
            matches!(request.read, WalRead::Verdict { .. })
                && request.since + INTERRUPT_INTERVAL <= now
        };
        for request in state.group.requests.extract_if(.., is_due) {
            deferred.answer(request.reply, Err(Errno(libc::EINTR)));
        }
        state.group.is_timer_set = false;
        self.set_group_timer(state);
    }
}
