//! The event loop of the thread that serves one core's queue of FUSE requests over `io_uring`.
//!
//! A *slot* is a buffer for one request, and then for its answer. The thread gives a new slot to the kernel with the
//! command REGISTER, and an answered one with COMMIT. The slot is then *available*, and the command completes when the
//! kernel has put the next request into it. Handlers may answer from any thread, by putting the answer into this
//! queue's *mailbox*.
//!
//! [`Queue::run`] first takes over the slots of a previous daemon. Each *round* of its loop then commits the answers
//! from the mailbox, adds slots if none is available, submits the commands, and hands new requests to the handler.
//!
//! Requests that found no available slot wait in the kernel's *backlog*. The kernel takes one from there only on a
//! COMMIT, and not on a REGISTER. So if all old slots wait for a lock, the unlock could stay in the backlog for ever.
//! After registering slots, the thread therefore *prods* the queue: it causes a harmless request, only to have a slot
//! to commit. [`BacklogProbe`] tracks whether there may be a backlog:
//!
//! - `needs_prod`: there may be one, and this round has no COMMIT.
//! - `is_testing`: there may be one, and this round's COMMITs will show whether there is.
//! - `end_round` concludes that there is none if a committed slot has stayed available.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use io_uring::opcode;
use io_uring::types::Fd;

use super::backlog::BacklogProbe;
use super::buffers::{Delivery, Slot};
use super::rings::{Mailbox, Rings};
use super::uring::Uring;

/// `FUSE_IO_URING_CMD_REGISTER` and `FUSE_IO_URING_CMD_COMMIT_AND_FETCH`.
const REGISTER: u32 = 1;
const COMMIT: u32 = 2;

/// A queue begins with this many slots, and doubles them whenever none is available.
const SLOTS_MIN: usize = 4;

// The `user_data` tags of the two polls. The command for a slot has the slot's number as its tag.
/// The poll of the mailbox's eventfd.
const WOKEN: u64 = u64::MAX;
/// The poll of `Uring::anchor`, an idle second ring. It never completes. While a poll of a ring is pending, the kernel
/// cancels all commands of an exiting thread at once (`io_uring_cancel_generic`). Otherwise its slots would stay available
/// for some milliseconds, and their requests would be lost.
const ANCHOR: u64 = u64::MAX - 1;

/// The state of the thread that serves one core's queue.
pub(crate) struct Queue<'a> {
    /// What the queues of all cores share: the memory of the slots, and the mailboxes.
    shared: &'a Rings,
    core: usize,
    device: BorrowedFd<'a>,
    /// This thread's own `io_uring`.
    uring: &'a mut Uring,
    /// The slots of this queue, by their numbers.
    slots: HashMap<usize, Slot<'a>>,
    /// How many slots are available, including those whose commands are not submitted yet.
    available: usize,
    backlog: BacklogProbe,
}

impl<'a> Queue<'a> {
    pub fn new(
        shared: &'a Rings,
        core: usize,
        device: BorrowedFd<'a>,
        uring: &'a mut Uring,
    ) -> Self {
        Self {
            shared,
            core,
            device,
            uring,
            slots: HashMap::new(),
            available: 0,
            backlog: BacklogProbe::default(),
        }
    }

    /// Serves until the mount ends or the rings are stopped. `handle` gets each request with the number of its slot.
    /// `prod` causes a request on this core in the background. It sets the given flag until that request is answered, and
    /// does nothing if the flag is set.
    pub fn run(
        &mut self,
        handle: impl Fn(usize, &[u8]),
        prod: impl Fn(&Arc<AtomicBool>),
    ) -> io::Result<()> {
        let mailbox = &self.shared.mailboxes[self.core];
        self.uring.poll(self.uring.anchor.as_raw_fd(), ANCHOR)?;
        self.uring.poll(mailbox.wake.as_raw_fd(), WOKEN)?;
        self.resume(&handle)?;
        let mut completions = Vec::new();
        loop {
            // Set this before emptying the mailbox, so that whoever adds a later answer wakes this thread.
            mailbox.is_asleep.store(true, Ordering::SeqCst);
            self.commit_answers()?;
            if self.shared.is_stopped() {
                return self.uring.submit();
            }
            if self.available == 0 {
                self.grow()?;
            }

            if self.backlog.needs_prod() {
                // The new slots have to be registered before the prod's request comes.
                self.uring.submit()?;
                prod(&self.backlog.is_prodding);
            }
            // The kernel refills a committed slot at once if it has a backlog. So a slot that stays available after a submit
            // without waiting proves that the backlog is empty.
            if self.backlog.is_testing() {
                self.uring.submit()?;
            } else {
                self.uring.submit_and_wait()?;
            }
            mailbox.is_asleep.store(false, Ordering::SeqCst);
            completions.extend(
                self.uring.ring.completion().map(|entry| (entry.user_data(), entry.result())),
            );

            // After an overflow of the completion queue, some completions are not in the list yet.
            let has_all_completions = !self.uring.ring.submission().cq_overflow();
            self.backlog.end_round(|slot| {
                has_all_completions && completions.iter().all(|(tag, _)| *tag != slot as u64)
            });

            // Hand the new requests to the handler.
            for (tag, result) in completions.drain(..) {
                let is_mounted = self.handle_completion(tag, result, &handle)?;
                if !is_mounted {
                    return Ok(());
                }
            }
        }
    }

    /// Takes over the slots that a previous daemon has left in the shared memory. The kernel resends none of their
    /// requests, so their callers would hang forever otherwise.
    fn resume(&mut self, handle: &impl Fn(usize, &[u8])) -> io::Result<()> {
        for mut slot in self.shared.buffers.take_inherited(self.core) {
            let number = slot.number;
            let is_unused = slot.request_id() == 0;
            let has_answer = slot.has_answer();
            self.slots.insert(number, slot);
            if is_unused {
                self.register(number)?;
            } else if has_answer {
                self.commit(number)?;
            } else {
                self.dispatch(number, Delivery::Inherited, handle);
            }
        }
        self.backlog.assume_backlog();
        Ok(())
    }

    /// Handles one completion. Returns whether the mount still exists.
    fn handle_completion(
        &mut self,
        tag: u64,
        result: i32,
        handle: &impl Fn(usize, &[u8]),
    ) -> io::Result<bool> {
        if tag == WOKEN {
            let Mailbox { wake, ping, .. } = &self.shared.mailboxes[self.core];
            let _ = rustix::io::read(wake, &mut [0; 8]);
            // The daemon's watchdog sets `ping` and wakes this thread. Clearing it shows that the thread is not stuck.
            ping.store(0, Ordering::SeqCst);
            self.uring.poll(wake.as_raw_fd(), WOKEN)?;
        } else if tag != ANCHOR {
            self.available -= 1;
            // The result is 0 or a negative errno.
            match -result {
                0 => self.dispatch(tag as usize, Delivery::First, handle),
                // This COMMIT repeated an answer that the previous daemon had given, and the kernel has dropped the
                // slot.
                libc::ENOENT => self.register(tag as usize)?,
                libc::ENOTCONN | libc::ECONNABORTED => return Ok(false),
                errno => return Err(io::Error::from_raw_os_error(errno)),
            }
        }
        Ok(true)
    }

    /// Passes the request in a slot to the handler.
    fn dispatch(&mut self, number: usize, delivery: Delivery, handle: &impl Fn(usize, &[u8])) {
        let Some(slot) = self.slots.get_mut(&number) else { return };
        handle(number, slot.message(delivery));
    }

    /// Commits the answers that are in the mailbox.
    fn commit_answers(&mut self) -> io::Result<()> {
        let answers = std::mem::take(&mut *self.shared.mailboxes[self.core].answers.lock());
        for answer in answers {
            if let Some(slot) = self.slots.get_mut(&answer.slot) {
                slot.store_answer(answer.error, &answer.body);
                self.commit(answer.slot)?;
            }
        }
        Ok(())
    }

    /// Doubles the number of slots, as far as the shared memory has room.
    fn grow(&mut self) -> io::Result<()> {
        for _ in 0..self.slots.len().max(SLOTS_MIN) {
            let Some(slot) = self.shared.buffers.take_new(self.core) else { break };
            let number = slot.number;
            self.slots.insert(number, slot);
            self.register(number)?;
        }
        Ok(())
    }

    /// Pushes REGISTER for a slot.
    fn register(&mut self, number: usize) -> io::Result<()> {
        self.backlog.note_register();
        self.push_command(REGISTER, number, 0)
    }

    /// Pushes COMMIT for a slot whose answer is stored.
    fn commit(&mut self, number: usize) -> io::Result<()> {
        let Some(slot) = self.slots.get_mut(&number) else { return Ok(()) };
        slot.publish_answer();
        let id = slot.request_id();
        self.backlog.note_commit(number);
        self.push_command(COMMIT, number, id)
    }

    /// Pushes REGISTER or COMMIT for a slot. `id` is the number of the request that a COMMIT answers.
    fn push_command(&mut self, command: u32, number: usize, id: u64) -> io::Result<()> {
        let Some(slot) = self.slots.get(&number) else { return Ok(()) };
        // `struct fuse_uring_cmd_req` has 8 bytes of flags, then `commit_id`, and then the number of the queue.
        let mut request = [0; 80];
        request[8..16].copy_from_slice(&id.to_ne_bytes());
        request[16..18].copy_from_slice(&(self.core as u16).to_ne_bytes());
        let entry = opcode::UringCmd80::new(Fd(self.device.as_raw_fd()), command)
            .cmd(request)
            // The slot's two `struct iovec`, for its header and its payload.
            .addr(Some(slot.vectors_address()))
            .len(2)
            .build()
            .user_data(number as u64);
        self.available += 1;
        self.uring.push(&entry)
    }
}
