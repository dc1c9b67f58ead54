//! Makes reads of the WAL wait while their frames belong to an undecided group commit.
//!
//! A *group* is some commits that are in the WAL, as its *tail*, before the Raft log has given its *verdict* on them
//! ([`super::group_commits`]). If the log refuses them or is too slow, the group is *withdrawn*, and is later *undone* by
//! frames that restore the committed pages. There are three kinds of [`WalRead`]:
//!
//! | Read | Sent by | While the frame is undecided | If it is withdrawn |
//! |---|---|---|---|
//! | `Verdict` | A writer whose COMMIT waits for its verdict | It waits. | `ECANCELED` |
//! | `Bytes` | Any reader | It waits, so nobody sees an undecided commit. | The committed page |
//! | `Provisional` | The next writer, which builds on the group | It is answered at once. | It is answered at once. |
//!
//! The request for a verdict comes from this project's native library in the writer's process. It is a read at a special
//! offset, because the kernel can resend a read after a restart of the daemon.
//!
//! 1. [`Database::read_wal_when_decided`] finds the frame on which a read depends. Without one, it answers at once.
//! 2. [`Database::answer_or_keep`] looks that frame up in the [`GroupProgress`], which says which frames are undecided
//!    and which are withdrawn. It answers the read, or adds it to the waiting ones in `state.group_commit.requests`.
//! 3. [`Database::answer_group_requests`] repeats step 2 for the waiting reads. The group's timer calls it too, and
//!    interrupts the requests for a verdict that have waited long ([`CommitGroup::interrupt_old_requests`]).
//!
//! [`Database`] is one replicated database on this node. Its `store` has the files on disk, and knows that the group's
//! frames are those after `base_frame`. [`State`] is the content of its mutex. The *gate* in there is the state machine
//! that knows whether the database is deleted, and whether the restoring frames are still to be written. Replies go
//! into a [`Deferred`], which sends them when the mutex is released.

use std::sync::Arc;
use std::time::Duration;

use super::deferred::Deferred;
use super::group_commits::CommitGroup;
use super::lifecycle::Database;
use super::state::State;
use crate::file_api::{Errno, Reply, WalRead};
use litefs_py_logic::gate::LifeStage;
use litefs_py_logic::group::{FrameAnswer, FrameRequest, GroupProgress};
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, HEADER_SIZE, frame_offset, frame_size};
use litefs_py_store::TailStage;

/// A request for a verdict gets `EINTR` after this time. SQLite repeats it (`seekAndRead`, `os_unix.c`), unless its
/// program has been killed meanwhile.
pub const INTERRUPT_INTERVAL: Duration = Duration::from_millis(250);

/// What a program gets for a withdrawn frame. After `EIO`, SQLite would report a malformed database (`unixRead`).
const WITHDRAWN: Errno = Errno(libc::ECANCELED);

/// A read of the WAL that cannot be answered before the verdict on `frame`.
pub struct WaitingRequest {
    read: WalRead,
    frame: u32,
    since: Duration,
    reply: Reply<Vec<u8>>,
}

impl CommitGroup {
    /// Answers `EINTR` to the requests for a verdict that have waited for [`INTERRUPT_INTERVAL`].
    pub(super) fn interrupt_old_requests(&mut self, now: Duration, deferred: &mut Deferred) {
        let is_due = |request: &mut WaitingRequest| {
            matches!(request.read, WalRead::Verdict { .. })
                && request.since + INTERRUPT_INTERVAL <= now
        };
        for request in self.requests.extract_if(.., is_due) {
            deferred.answer(request.reply, Err(Errno(libc::EINTR)));
        }
    }
}

impl Database {
    /// Answers a read of the WAL. It waits if it touches an undecided frame of a group, or asks for the verdict on one.
    pub(super) fn read_wal_when_decided(self: &Arc<Self>, read: WalRead, reply: Reply<Vec<u8>>) {
        let frame = match read {
            // The holder of the write lock may build on undecided frames. Its native library asks for their verdict
            // before the program sees a row.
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

    /// The last frame within these bytes of the WAL that belongs to an undecided or withdrawn group, if there is one.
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
        let undecided = self.group_tail().filter(|tail| tail.stage != TailStage::Refused);
        let withdrawn = self.store.pending_frames().withdrawn_group();
        // Nothing is undone or applied in a deleted database, so no request may wait for either.
        let is_deleted = state.gate.stage == LifeStage::Deleted;
        Ok(GroupProgress {
            pending: undecided.map(|tail| tail.base_frame + 1..=tail.tip.frame),
            // If the wal-index cannot be read, the request gets the errno of a withdrawn frame.
            withdrawn: withdrawn.map_err(|_| WITHDRAWN)?,
            is_undone: !state.gate.tail.needs_undo() || is_deleted,
            // This is the last log entry that new readers see. If the log accepts a withdrawn group after all, its COMMITs
            // wait until that entry is visible.
            visible_index: if is_deleted { u64::MAX } else { state.gate.visible_index },
        })
    }

    /// Answers the requests that need not wait any more.
    pub(super) fn answer_group_requests(&self, state: &mut State, deferred: &mut Deferred) {
        if state.group_commit.requests.is_empty() {
            return;
        }
        // If the wal-index cannot be read now, the timer tries again.
        let Ok(progress) = self.group_progress(state) else { return };
        for request in std::mem::take(&mut state.group_commit.requests) {
            self.answer_or_keep(state, &progress, request, deferred);
        }
    }

    /// Answers the request if its frame is decided, and otherwise adds it to the waiting ones.
    fn answer_or_keep(
        &self,
        state: &mut State,
        progress: &GroupProgress,
        waiting: WaitingRequest,
        deferred: &mut Deferred,
    ) {
        let result = match waiting.read {
            WalRead::Verdict { request, frame } => match progress.answer(request, frame) {
                FrameAnswer::Wait => return state.group_commit.requests.push(waiting),
                // The native library takes a successful read of one byte for "committed".
                FrameAnswer::Proceed => Ok(vec![1]),
                FrameAnswer::Withdrawn => Err(WITHDRAWN),
            },
            WalRead::Bytes { offset, len } | WalRead::Provisional { offset, len } => match progress
                .answer(FrameRequest::Read, waiting.frame)
            {
                FrameAnswer::Wait => return state.group_commit.requests.push(waiting),
                FrameAnswer::Proceed => self.read_wal_now(offset, len),
                FrameAnswer::Withdrawn => self.read_withdrawn(progress, waiting.frame, offset, len),
            },
        };
        deferred.answer(waiting.reply, result);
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
                let page = self.store.pending_frames().page_before(withdrawn.base_frame, frame);
                let mut page = page.map_err(|error| self.storage.error_log().errno(&error))?;
                page.truncate(len as usize);
                Ok(page)
            }
            _ if progress.is_undone => self.read_wal_now(offset, len),
            _ => Err(WITHDRAWN),
        }
    }

    fn read_wal_now(&self, offset: u64, len: u32) -> Result<Vec<u8>, Errno> {
        super::file_operations::read_wal_without_waiting(self, offset, len)
    }
}
