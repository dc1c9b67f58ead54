//! A connection's side of the groups of commits, as `src/native/connections.c` has it.

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use litefs_py_commit::file_api::{Errno, WalRead};
use litefs_py_logic::group::FrameRequest;

use crate::app::{COUNTS, add, chance};
use crate::is_without;
use crate::kernel::Process;

/// The words of the wal-index that the library uses, and their bits (`src/native/library.h`).
pub const WORDS: usize = 32;
const CHANGE_WORD: usize = 2;
const LAST_FRAME_WORD: usize = 4;
const QUEUE_WORD: usize = 30;
const GROUP_WORD: usize = 31;
const WRITER_AWAITS_VERDICT: u32 = 1;
const HAS_GROUP: u32 = 2;

#[derive(Debug, Clone, Copy, Default)]
pub struct Membership {
    pub is_member: bool,
    /// While it holds the write lock: the wal-index's count of transactions when it got that.
    locked_change: Option<u32>,
    /// Its last write transaction has seen or made a commit that was withdrawn.
    has_failed: bool,
}

impl Membership {
    /// The request for a read of the WAL.
    pub fn read(self, offset: u64, len: u32) -> WalRead {
        if self.locked_change.is_some() || is_without("group-reads") {
            WalRead::Provisional { offset, len }
        } else {
            WalRead::Bytes { offset, len }
        }
    }
}

fn await_verdict(process: &Process, request: FrameRequest, frame: u32) -> bool {
    loop {
        match process.reads_wal(WalRead::Verdict { request, frame }) {
            Err(Errno(libc::EINTR)) => {}
            verdict => return verdict.is_ok(),
        }
    }
}

/// Call it when the connection has got the write lock.
pub fn begin_writing(process: &Process, index: &[AtomicU32]) {
    let mut membership = process.membership();
    membership.has_failed = false;
    if membership.is_member {
        membership.locked_change = Some(index[CHANGE_WORD].load(SeqCst));
        index[GROUP_WORD].fetch_or(WRITER_AWAITS_VERDICT, SeqCst);
        // The simulation has no queue, so it pretends that other writers are waiting most of the time.
        index[QUEUE_WORD].store(u32::from(!chance().one_in(4)), SeqCst);
    }
}

/// Releases the write lock with `unlock`, and then waits for the group.
pub fn end_writing<T>(process: &Process, index: &[AtomicU32], unlock: impl FnOnce() -> T) -> T {
    let Some(locked_change) = process.membership().locked_change.take() else { return unlock() };
    let has_group = index[GROUP_WORD].fetch_and(!WRITER_AWAITS_VERDICT, SeqCst) & HAS_GROUP != 0;
    let has_committed = index[CHANGE_WORD].load(SeqCst) != locked_change;
    let last_frame = index[LAST_FRAME_WORD].load(SeqCst);
    let unlocked = unlock();
    let request = if has_committed { FrameRequest::Commit } else { FrameRequest::Rollback };
    if has_group && !(has_committed && is_without("group-commits")) {
        let is_committed = await_verdict(process, request, last_frame);
        process.membership().has_failed = !is_committed;
        if has_committed {
            add(if is_committed { &COUNTS.grouped } else { &COUNTS.withdrawn });
        }
    }
    unlocked
}

/// Whether the COMMIT that has just released the write lock succeeds.
pub fn take_verdict(process: &Process) -> bool {
    !std::mem::take(&mut process.membership().has_failed)
}

/// `PRAGMA litefs_group_commit = wait`. Returns whether the transaction may show rows.
pub fn wait_before_query(process: &Process, index: &[AtomicU32]) -> bool {
    let is_writing = process.membership().locked_change.is_some();
    !is_writing
        || index[GROUP_WORD].load(SeqCst) & HAS_GROUP == 0
        || is_without("group-queries")
        || await_verdict(process, FrameRequest::Query, index[LAST_FRAME_WORD].load(SeqCst))
}
