//! What the threads of one connection share: the memory of the slots, and a mailbox for each queue.

use std::fs;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::buffers::Buffers;
use super::uring::Uring;

/// Each core that the machine could ever have needs a thread.
const CORES_MAX: usize = 256;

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
    pings: AtomicU64,
    is_stopped: AtomicBool,
    /// It becomes readable when the threads have to end.
    stop: OwnedFd,
}

/// Reads a list of cores such as `0-3,6` (`Documentation/admin-guide/cputopology.rst`).
fn parse_cores(list: &str) -> Option<Vec<usize>> {
    let mut cores = Vec::new();
    for part in list.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        cores.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cores)
}

fn cores(which: &str) -> io::Result<Vec<usize>> {
    let list = fs::read_to_string(format!("/sys/devices/system/cpu/{which}"))?;
    parse_cores(&list).ok_or_else(|| io::Error::other(format!("the {which} cores are {list:?}")))
}

/// Keeps the calling thread on one core.
pub(crate) fn stay_on(core: usize) -> io::Result<()> {
    let mut only = CpuSet::new();
    only.set(core);
    Ok(sched_setaffinity(None, &only)?)
}

impl Rings {
    /// Fails if this process could not serve the queues. That has to be known before INIT is answered, because the kernel
    /// then holds all requests back until each queue has a slot.
    pub fn create(payload_bytes: u32) -> io::Result<Self> {
        Uring::new()?;
        let allowed = sched_getaffinity(None)?;
        // A seccomp filter may forbid this.
        sched_setaffinity(None, &allowed)?;
        if cores("possible")?.len() > CORES_MAX {
            return Err(io::Error::other(format!("the machine has more than {CORES_MAX} cores")));
        }
        if !cores("online")?.into_iter().all(|core| core < CORES_MAX && allowed.is_set(core)) {
            return Err(io::Error::other("the node may not run on all cores"));
        }
        Self::with(Buffers::create(payload_bytes)?)
    }

    /// Continues with the memory of the previous daemon.
    pub fn inherit(memory: OwnedFd, payload_bytes: u32) -> io::Result<Self> {
        Uring::new()?;
        Self::with(Buffers::map(memory, payload_bytes)?)
    }

    fn with(buffers: Buffers) -> io::Result<Self> {
        Ok(Self {
            buffers,
            mailboxes: cores("possible")?
                .iter()
                .map(|_| Mailbox::new())
                .collect::<Result<_, _>>()?,
            pings: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            stop: eventfd(0, EventfdFlags::CLOEXEC)?,
        })
    }

    pub fn queue_count(&self) -> usize {
        self.mailboxes.len()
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

    /// Pings each thread, because the kernel does not say whether requests wait for one. Returns the number of the oldest
    /// earlier ping that a thread has not seen.
    pub fn ping(&self) -> Option<u64> {
        let number = self.pings.fetch_add(1, Ordering::Relaxed) + 1;
        let unseen = self.mailboxes.iter().filter_map(|mailbox| {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_cores_has_ranges_and_single_numbers() {
        assert_eq!(parse_cores("0-2,5,7-8\n"), Some(vec![0, 1, 2, 5, 7, 8]));
        assert_eq!(parse_cores("0\n"), Some(vec![0]));
        assert_eq!(parse_cores("\n"), None);
    }
}
