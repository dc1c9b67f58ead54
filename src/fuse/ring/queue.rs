//! The event loop of the thread that serves one core's queue of FUSE requests over `io_uring`.
//!
//! A *slot* is a buffer for one request, and then for its answer. The thread gives a new slot to the kernel with the
//! command REGISTER, and an answered one with COMMIT. The slot is then *available*, and the command completes when the
//! kernel has put the next request into it. Handlers may answer from any thread, by putting the answer into this
//! queue's *mailbox*.
//!
//! A request that finds no available slot joins the kernel's *backlog* for the queue. The kernel takes one from there
//! only when a slot is committed, and not when one is registered (`fuse_uring_do_register`). If all old slots wait for
//! a lock, its unlock could stay in the backlog for ever. So after registering slots, the thread *prods* the queue: it
//! causes a harmless request on its core, only to commit a slot. It repeats that until a committed slot stays
//! available, which shows that the backlog is empty.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use io_uring::opcode;
use io_uring::types::Fd;

use super::buffers::{Delivery, Slot};
use super::rings::{Mailbox, Rings};
use super::uring::Uring;

/// `FUSE_IO_URING_CMD_REGISTER` and `FUSE_IO_URING_CMD_COMMIT_AND_FETCH`.
const REGISTER: u32 = 1;
const COMMIT: u32 = 2;

/// A queue begins with this many slots, and doubles them whenever none is available.
const SLOTS_MIN: usize = 4;

/// The `user_data` tags of the two polls. The command for a slot has the slot's number as its tag.
///
/// `WOKEN` is the poll of the mailbox's eventfd. `ANCHOR` is a poll that never completes. It only makes the kernel
/// cancel all commands at once when this thread exits, so that no request goes to a slot that nobody serves.
const WOKEN: u64 = u64::MAX;
const ANCHOR: u64 = u64::MAX - 1;

/// The state of the thread that serves one core's queue.
pub(crate) struct Queue<'a> {
    rings: &'a Rings,
    core: usize,
    device: BorrowedFd<'a>,
    uring: &'a mut Uring,
    /// The slots of this queue, by their numbers.
    slots: HashMap<usize, Slot<'a>>,
    /// How many slots are available, including those whose commands are not submitted yet.
    available: usize,
    /// Whether slots were registered, and the backlog has not been seen empty since.
    may_have_backlog: bool,
    /// Whether a prod is under way. Each registration replaces this flag with a new, cleared one, so that a new prod is
    /// made. An earlier prod may have found no slot, and then waits in the backlog itself.
    is_prodding: Arc<AtomicBool>,
    /// The slots that were committed in this round of the loop.
    committed: Vec<usize>,
}

impl<'a> Queue<'a> {
    pub fn new(
        rings: &'a Rings,
        core: usize,
        device: BorrowedFd<'a>,
        uring: &'a mut Uring,
    ) -> Self {
        Self {
            rings,
            core,
            device,
            uring,
            slots: HashMap::new(),
            available: 0,
            may_have_backlog: false,
            is_prodding: Arc::default(),
            committed: Vec::new(),
        }
    }

    /// Serves until the mount ends or the rings are stopped. `handle` gets each request with the number of its slot.
    /// `prod` has to cause a request on this core without waiting for it, unless the flag that it gets is set already.
    pub fn run(
        &mut self,
        handle: impl Fn(usize, &[u8]),
        prod: impl Fn(&Arc<AtomicBool>),
    ) -> io::Result<()> {
        let mailbox = &self.rings.mailboxes[self.core];
        self.uring.poll(self.uring.anchor.as_raw_fd(), ANCHOR)?;
        self.uring.poll(mailbox.wake.as_raw_fd(), WOKEN)?;
        self.resume(&handle)?;
        let mut completions = Vec::new();
        loop {
            // Set this before emptying the mailbox, so that whoever adds a later answer wakes this thread.
            mailbox.is_asleep.store(true, Ordering::SeqCst);
            self.commit_answers()?;
            // `enter(n)` submits the pushed commands, and waits for n completions.
            if self.rings.is_stopped() {
                return self.uring.enter(0);
            }
            if self.available == 0 {
                self.grow()?;
            }

            // Only a commit drains the backlog. If there was none in this round, cause a request that leads to one.
            if self.may_have_backlog && self.committed.is_empty() {
                // The new slots have to be registered before that request comes.
                self.uring.enter(0)?;
                prod(&self.is_prodding);
            }

            // Submit, and wait for a completion. But if there is a backlog, the kernel refills a committed slot at
            // once. To see whether it does, do not wait after a commit.
            let is_testing_backlog = self.may_have_backlog && !self.committed.is_empty();
            let min_completions = u32::from(!is_testing_backlog);
            self.uring.enter(min_completions)?;
            mailbox.is_asleep.store(false, Ordering::SeqCst);
            completions.extend(
                self.uring.ring.completion().map(|entry| (entry.user_data(), entry.result())),
            );

            // A committed slot without a completion proves that the backlog is empty.
            let stayed_available =
                |slot: &usize| completions.iter().all(|(tag, _)| *tag != *slot as u64);
            // After an overflow of the completion queue, some completions are not in the list yet.
            let has_all_completions = !self.uring.ring.submission().cq_overflow();
            if has_all_completions && self.committed.iter().any(stayed_available) {
                self.may_have_backlog = false;
            }
            self.committed.clear();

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
        for mut slot in self.rings.buffers.take_inherited(self.core) {
            let number = slot.number;
            let is_unused = slot.request_id() == 0;
            let has_answer = slot.has_answer();
            self.slots.insert(number, slot);
            if is_unused {
                self.register(number)?;
            } else if has_answer {
                self.commit(number)?;
            } else {
                self.dispatch(number, Delivery::Resent, handle);
            }
        }
        self.may_have_backlog = true;
        // These commits are not used to test the backlog, so the first round prods.
        self.committed.clear();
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
            let Mailbox { wake, ping, .. } = &self.rings.mailboxes[self.core];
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
        let answers = std::mem::take(&mut *self.rings.mailboxes[self.core].answers.lock());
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
            let Some(slot) = self.rings.buffers.take_new(self.core) else { break };
            let number = slot.number;
            self.slots.insert(number, slot);
            self.register(number)?;
        }
        Ok(())
    }

    /// Pushes REGISTER for a slot. Requests may have joined the backlog while no slot was available.
    fn register(&mut self, number: usize) -> io::Result<()> {
        self.may_have_backlog = true;
        self.is_prodding = Arc::default();
        self.submit(REGISTER, number, 0)
    }

    /// Pushes COMMIT for a slot whose answer is stored.
    fn commit(&mut self, number: usize) -> io::Result<()> {
        let Some(slot) = self.slots.get_mut(&number) else { return Ok(()) };
        slot.publish_answer();
        let id = slot.request_id();
        self.committed.push(number);
        self.submit(COMMIT, number, id)
    }

    /// Pushes REGISTER or COMMIT for a slot. `id` is the number of the request that a COMMIT answers.
    fn submit(&mut self, command: u32, number: usize, id: u64) -> io::Result<()> {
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
