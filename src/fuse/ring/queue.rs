//! The thread of one core's queue.
//!
//! A slot is *available* while the kernel may put a request into it. A request that finds none joins the queue's *backlog*.
//! The kernel looks at the backlog only when a slot is answered, and not when one is registered
//! (`fuse_uring_do_register`). So after registering slots, this thread has requests made on its core, until an answered
//! slot stays available (Rule 130).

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

/// The completions that are not those of slots.
const WOKEN: u64 = u64::MAX;
const ANCHOR: u64 = u64::MAX - 1;

pub(crate) struct Queue<'a> {
    rings: &'a Rings,
    core: usize,
    device: BorrowedFd<'a>,
    uring: &'a mut Uring,
    slots: HashMap<usize, Slot<'a>>,
    /// It includes the slots whose commands have only been pushed.
    available: usize,
    may_have_backlog: bool,
    /// Whether a request is on its way that was caused after the last registration. An earlier one may have found no
    /// slot, and then waits in the backlog itself.
    is_prodding: Arc<AtomicBool>,
    /// The slots that were answered since the last completions, and after the last registration.
    answered: Vec<usize>,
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
            answered: Vec::new(),
        }
    }

    /// Serves until the mount ends or the rings are stopped. `handle` gets each request with the number of its slot.
    /// `prod` has to cause a request on this core without waiting for it, unless its flag says that one is on its way.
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
            mailbox.is_asleep.store(true, Ordering::SeqCst);
            self.give_answers()?;
            if self.rings.is_stopped() {
                return self.uring.enter(0);
            }
            if self.available == 0 {
                self.grow()?;
            }
            if self.may_have_backlog && self.answered.is_empty() {
                // The new slots have to be there when the request comes.
                self.uring.enter(0)?;
                prod(&self.is_prodding);
            }
            let is_testing = self.may_have_backlog && !self.answered.is_empty();
            self.uring.enter((!is_testing).into())?;
            mailbox.is_asleep.store(false, Ordering::SeqCst);
            completions
                .extend(self.uring.ring.completion().map(|it| (it.user_data(), it.result())));
            let has_stayed = |slot: &usize| completions.iter().all(|(tag, _)| *tag != *slot as u64);
            // Completions that found no room are not in the list yet.
            let is_complete = !self.uring.ring.submission().cq_overflow();
            self.may_have_backlog &= !(is_complete && self.answered.iter().any(has_stayed));
            self.answered.clear();
            for (tag, result) in completions.drain(..) {
                if !self.complete(tag, result, &handle)? {
                    return Ok(());
                }
            }
        }
    }

    /// Takes over the slots of the previous daemon. Rule 128: the kernel resends none of their requests, so the callers
    /// would hang forever.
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
                self.hand_over(number, Delivery::Resent, handle);
            }
        }
        self.may_have_backlog = true;
        self.answered.clear();
        Ok(())
    }

    /// Returns whether the mount still exists.
    fn complete(
        &mut self,
        tag: u64,
        result: i32,
        handle: &impl Fn(usize, &[u8]),
    ) -> io::Result<bool> {
        if tag == WOKEN {
            let Mailbox { wake, ping, .. } = &self.rings.mailboxes[self.core];
            let _ = rustix::io::read(wake, &mut [0; 8]);
            ping.store(0, Ordering::SeqCst);
            self.uring.poll(wake.as_raw_fd(), WOKEN)?;
        } else if tag != ANCHOR {
            self.available -= 1;
            match -result {
                0 => self.hand_over(tag as usize, Delivery::First, handle),
                // The previous daemon has given this answer already, and the kernel has dropped the slot since.
                libc::ENOENT => self.register(tag as usize)?,
                libc::ENOTCONN | libc::ECONNABORTED => return Ok(false),
                errno => return Err(io::Error::from_raw_os_error(errno)),
            }
        }
        Ok(true)
    }

    fn hand_over(&mut self, number: usize, delivery: Delivery, handle: &impl Fn(usize, &[u8])) {
        let Some(slot) = self.slots.get_mut(&number) else { return };
        handle(number, slot.message(delivery));
    }

    fn give_answers(&mut self) -> io::Result<()> {
        let answers = std::mem::take(&mut *self.rings.mailboxes[self.core].answers.lock());
        for answer in answers {
            if let Some(slot) = self.slots.get_mut(&answer.slot) {
                slot.keep_answer(answer.error, &answer.body);
                self.commit(answer.slot)?;
            }
        }
        Ok(())
    }

    fn grow(&mut self) -> io::Result<()> {
        for _ in 0..self.slots.len().max(SLOTS_MIN) {
            let Some(slot) = self.rings.buffers.take_new(self.core) else { break };
            let number = slot.number;
            self.slots.insert(number, slot);
            self.register(number)?;
        }
        Ok(())
    }

    fn register(&mut self, number: usize) -> io::Result<()> {
        self.may_have_backlog = true;
        self.is_prodding = Arc::default();
        self.submit(REGISTER, number, 0)
    }

    fn commit(&mut self, number: usize) -> io::Result<()> {
        let Some(slot) = self.slots.get_mut(&number) else { return Ok(()) };
        slot.show_answer();
        let id = slot.request_id();
        self.answered.push(number);
        self.submit(COMMIT, number, id)
    }

    /// Both commands make the slot available, and complete when it has its next request.
    fn submit(&mut self, command: u32, number: usize, id: u64) -> io::Result<()> {
        let Some(slot) = self.slots.get(&number) else { return Ok(()) };
        // `struct fuse_uring_cmd_req`.
        let mut request = [0; 80];
        request[8..16].copy_from_slice(&id.to_ne_bytes());
        request[16..18].copy_from_slice(&(self.core as u16).to_ne_bytes());
        let entry = opcode::UringCmd80::new(Fd(self.device.as_raw_fd()), command)
            .cmd(request)
            .addr(Some(slot.vectors_address()))
            .len(2)
            .build()
            .user_data(number as u64);
        self.available += 1;
        self.uring.push(&entry)
    }
}
