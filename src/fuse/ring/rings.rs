//! What the threads of one connection share: the memory of the slots, and a mailbox for each queue.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};

use super::buffers::Buffers;
use super::cores;
use super::uring::Uring;

/// An answer on its way to the thread of its queue, which alone may give it to the kernel.
#[derive(Debug)]
pub(crate) struct Answer {
    pub slot: usize,
    pub error: i32,
    pub body: Vec<u8>,
}

/// What other threads share with the thread of one queue.
#[derive(Debug)]
pub(super) struct Mailbox {
    pub answers: Mutex<Vec<Answer>>,
    /// The thread waits in the kernel, or is about to.
    pub is_asleep: AtomicBool,
    pub wake: OwnedFd,
    /// The number of the ping that the thread has not seen yet, or 0.
    pub ping: AtomicU64,
}

impl Mailbox {
    fn new() -> io::Result<Self> {
        Ok(Self {
            answers: Mutex::default(),
            is_asleep: AtomicBool::new(false),
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            ping: AtomicU64::new(0),
        })
    }

    fn wake(&self) {
        // It fails only if the counter is full, and then the thread wakes anyway.
        let _ = rustix::io::write(&self.wake, &1_u64.to_ne_bytes());
    }
}

/// The queues of one connection.
#[derive(Debug)]
pub(crate) struct Rings {
    pub(super) buffers: Buffers,
    pub(super) mailboxes: Vec<Mailbox>,
    /// The ring of each queue, until the threads are started.
    urings: Mutex<Vec<Uring>>,
    pings: AtomicU64,
    is_stopped: AtomicBool,
    /// It becomes readable when the threads have to end.
    stop: OwnedFd,
}

impl Rings {
    /// Fails if this process could not serve the queues. That has to be known before INIT is answered, because the kernel
    /// then holds all requests back until each queue has a slot.
    pub fn create(payload_bytes: u32) -> io::Result<Self> {
        cores::require_all_allowed()?;
        Self::with(Buffers::create(payload_bytes)?)
    }

    /// Continues with the memory of the previous daemon. Fails if this process could not serve the queues.
    pub fn inherit(memory: OwnedFd, payload_bytes: u32) -> io::Result<Self> {
        Self::with(Buffers::map(memory, payload_bytes)?)
    }

    fn with(buffers: Buffers) -> io::Result<Self> {
        // Rule 130 needs a request on each core, or the calls that already wait there would hang.
        cores::require_all_reachable()?;
        let queues = cores::possible()?;
        Ok(Self {
            buffers,
            mailboxes: queues.iter().map(|_| Mailbox::new()).collect::<Result<_, _>>()?,
            urings: Mutex::new(queues.iter().map(|_| Uring::new()).collect::<Result<_, _>>()?),
            pings: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            stop: eventfd(0, EventfdFlags::CLOEXEC)?,
        })
    }

    /// Gives away the ring of each queue, in the order of the cores.
    pub fn take_urings(&self) -> Vec<Uring> {
        std::mem::take(&mut self.urings.lock())
    }

    /// The descriptor that the next daemon needs.
    pub fn memory(&self) -> BorrowedFd<'_> {
        self.buffers.file()
    }

    pub fn answer(&self, queue: usize, answer: Answer) {
        let Some(mailbox) = self.mailboxes.get(queue) else { return };
        mailbox.answers.lock().push(answer);
        if mailbox.is_asleep.swap(false, Ordering::SeqCst) {
            mailbox.wake();
        }
    }

    /// Has the thread of a queue look at it again.
    pub fn wake(&self, queue: usize) {
        self.mailboxes.get(queue).into_iter().for_each(Mailbox::wake);
    }

    /// Pings the thread of each core that is online, because the kernel does not say whether requests wait for one. Returns
    /// the number of the oldest earlier ping that a thread has not seen.
    pub fn ping(&self) -> Option<u64> {
        let number = self.pings.fetch_add(1, Ordering::Relaxed) + 1;
        let online = cores::online().unwrap_or_else(|_| (0..self.mailboxes.len()).collect());
        let mailboxes = online.into_iter().filter_map(|core| self.mailboxes.get(core));
        let unseen = mailboxes.filter_map(|mailbox| {
            let sent = mailbox.ping.compare_exchange(0, number, Ordering::SeqCst, Ordering::SeqCst);
            mailbox.wake();
            sent.err()
        });
        unseen.min()
    }

    /// Makes all threads of the connection end.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        let _ = rustix::io::write(&self.stop, &1_u64.to_ne_bytes());
        self.mailboxes.iter().for_each(Mailbox::wake);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    pub fn stop_signal(&self) -> BorrowedFd<'_> {
        self.stop.as_fd()
    }
}
