//! The `io_uring` of one queue.
//!
//! `unsafe` is needed to submit commands.
#![allow(unsafe_code)]

use std::os::fd::RawFd;
use std::{fmt, io};

use io_uring::squeue::Entry128;
use io_uring::types::Fd;
use io_uring::{EnterFlags, IoUring, cqueue, opcode};

const SUBMISSIONS: u32 = 32;
const COMPLETIONS: u32 = 128;

/// The `io_uring` instance of one queue. It has to outlive its thread, because the kernel loses the requests that arrive
/// while a ring is being closed.
pub(crate) struct Uring {
    pub(super) ring: IoUring<Entry128, cqueue::Entry>,
    /// A second ring that is only polled, and never ready. A pending poll of a ring makes the kernel cancel all
    /// commands of an exiting thread at once (`io_req_track_inflight`, `io_uring_cancel_generic`). Otherwise the slots
    /// stay available for some milliseconds, and their requests are neither delivered nor failed
    /// (`fuse_uring_send_in_task`).
    pub(super) anchor: IoUring,
}

impl fmt::Debug for Uring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uring").finish_non_exhaustive()
    }
}

impl Uring {
    /// Creates a disabled ring. Without `CAP_IPC_LOCK`, Linux 6.18 counts each one against `RLIMIT_MEMLOCK`
    /// (`io_uring_create`).
    pub(super) fn new() -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder.setup_single_issuer().setup_defer_taskrun().setup_submit_all().setup_r_disabled();
        Ok(Self {
            ring: builder.setup_cqsize(COMPLETIONS).build(SUBMISSIONS)?,
            anchor: IoUring::new(1)?,
        })
    }

    /// Enables the ring, and makes the calling thread the only one that may use it (`io_register_enable_rings`).
    pub fn enable(&self) -> io::Result<()> {
        self.ring.submitter().register_enable_rings()
    }

    /// Adds an entry to the submission queue. If that is full, the earlier entries are submitted first.
    pub(super) fn push(&mut self, entry: &Entry128) -> io::Result<()> {
        // SAFETY: an entry refers only to descriptors and to slots, and the connection keeps both.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.ring.submit()?;
        }
        Ok(())
    }

    /// Pushes a one-shot poll for input on `file`, whose completion has `tag`.
    pub(super) fn poll(&mut self, file: RawFd, tag: u64) -> io::Result<()> {
        let poll = opcode::PollAdd::new(Fd(file), libc::POLLIN.cast_unsigned().into());
        self.push(&poll.build().user_data(tag).into())
    }

    /// Submits what was pushed, and collects the completions that are ready.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        self.enter(0)
    }

    /// Like [`Self::submit`], but waits for a completion.
    pub(super) fn submit_and_wait(&mut self) -> io::Result<()> {
        self.enter(1)
    }

    /// Submits what was pushed, and waits until there are so many completions.
    fn enter(&mut self, completions: u32) -> io::Result<()> {
        let count = self.ring.submission().len() as u32;
        let mut flags = EnterFlags::GETEVENTS;
        // Otherwise `top` shows an idle node as waiting for its disk on all cores. Linux 6.14 lacks the flag.
        flags.set(EnterFlags::NO_IOWAIT, self.ring.params().is_feature_no_iowait());
        // SAFETY: there is no argument.
        match unsafe { self.ring.submitter().enter::<()>(count, completions, flags.bits(), None) } {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
            _ => Ok(()),
        }
    }
}
