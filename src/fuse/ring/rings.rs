//! The state that all threads share when a FUSE connection gets its requests over `io_uring`.
//!
//! The kernel has one *queue* of requests for each core, and the daemon serves each with a thread that is pinned to
//! that core. [`Rings`] owns the memory of the *slots*, the buffers for requests and their answers, which the next
//! daemon inherits together with the mount. Only a queue's own thread may submit to its `io_uring`, so other threads
//! pass answers and wake-ups to it through a [`Mailbox`].
//!
//! The functions at the end find the machine's cores, and check that this process can run on all of them.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::{fs, io, thread};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use super::buffers::Buffers;
use super::uring::Uring;

/// An answer on its way to the thread of its queue, which alone may give it to the kernel.
#[derive(Debug)]
pub(crate) struct Answer {
    /// The number of the slot that has the request.
    pub slot: usize,
    /// 0, or a negative errno.
    pub error: i32,
    pub body: Vec<u8>,
}

/// What other threads share with the thread of one queue.
#[derive(Debug)]
pub(super) struct Mailbox {
    pub answers: Mutex<Vec<Answer>>,
    /// The thread waits in the kernel, or is about to. It sets this before it takes `answers` and sleeps, so that
    /// whoever adds a later answer sees the flag and wakes it.
    pub is_asleep: AtomicBool,
    /// The eventfd that wakes the thread.
    pub wake: OwnedFd,
    /// The number of the oldest [ping](Rings::ping) that the thread has not seen yet, or 0. The thread clears it when
    /// it wakes.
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
    /// The `io_uring` of each queue, until the threads are started.
    urings: Mutex<Vec<Uring>>,
    /// The number of the last ping.
    pings: AtomicU64,
    is_stopped: AtomicBool,
    /// An eventfd that becomes readable when the threads have to end. The thread that reads `/dev/fuse` polls it.
    stop_fd: OwnedFd,
}

impl Rings {
    /// Sets up the queues for a new mount. Fails if this process could not serve them. That has to be known before INIT
    /// is answered, because the kernel then holds all requests back until each queue has a slot.
    pub fn create(payload_bytes: u32) -> io::Result<Self> {
        check_affinity_has_all_cores()?;
        Self::with_buffers(Buffers::create(payload_bytes)?)
    }

    /// Continues with the memory of the previous daemon. Fails if this process could not serve the queues.
    pub fn inherit(memory: OwnedFd, payload_bytes: u32) -> io::Result<Self> {
        Self::with_buffers(Buffers::map(memory, payload_bytes)?)
    }

    fn with_buffers(buffers: Buffers) -> io::Result<Self> {
        // A request goes to the queue of its caller's core, and the daemon must be able to cause one in each queue
        // (see `backlog.rs`).
        check_can_pin_to_each_core()?;
        let cores = possible_cores()?;
        Ok(Self {
            buffers,
            mailboxes: cores.iter().map(|_| Mailbox::new()).collect::<Result<_, _>>()?,
            urings: Mutex::new(cores.iter().map(|_| Uring::new()).collect::<Result<_, _>>()?),
            pings: AtomicU64::new(0),
            is_stopped: AtomicBool::new(false),
            stop_fd: eventfd(0, EventfdFlags::CLOEXEC)?,
        })
    }

    /// Hands out the `io_uring` of each queue, in the order of the cores.
    pub fn take_urings(&self) -> Vec<Uring> {
        std::mem::take(&mut self.urings.lock())
    }

    /// The descriptor of the slots' memory, which the next daemon needs.
    pub fn memory(&self) -> BorrowedFd<'_> {
        self.buffers.file()
    }

    /// Passes an answer to the thread of its queue, and wakes that if it sleeps.
    pub fn answer(&self, queue: usize, answer: Answer) {
        let Some(mailbox) = self.mailboxes.get(queue) else { return };
        mailbox.answers.lock().push(answer);
        if mailbox.is_asleep.swap(false, Ordering::SeqCst) {
            mailbox.wake();
        }
    }

    /// Wakes the thread of a queue, so that it runs its loop once more.
    pub fn wake(&self, queue: usize) {
        self.mailboxes.get(queue).into_iter().for_each(Mailbox::wake);
    }

    /// Finds threads that are stuck, for the daemon's watchdog. The kernel does not say whether requests wait for a
    /// thread, so this sends a numbered ping to the thread of each online core. Returns the number of the oldest
    /// earlier ping that a thread has not seen, or `None` if all are responsive.
    pub fn ping(&self) -> Option<u64> {
        let number = self.pings.fetch_add(1, Ordering::Relaxed) + 1;
        let online = online_cores().unwrap_or_else(|_| (0..self.mailboxes.len()).collect());
        let mailboxes = online.into_iter().filter_map(|core| self.mailboxes.get(core));
        let unseen = mailboxes.filter_map(|mailbox| {
            // This fails, and gives the earlier number, if the thread has not cleared that yet.
            let exchange =
                mailbox.ping.compare_exchange(0, number, Ordering::SeqCst, Ordering::SeqCst);
            mailbox.wake();
            exchange.err()
        });
        unseen.min()
    }

    /// Makes all threads of the connection end.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        let _ = rustix::io::write(&self.stop_fd, &1_u64.to_ne_bytes());
        self.mailboxes.iter().for_each(Mailbox::wake);
    }

    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    /// A descriptor that becomes readable after [`Self::stop`].
    pub fn stop_signal(&self) -> BorrowedFd<'_> {
        self.stop_fd.as_fd()
    }
}

/// The most cores that `io_uring` is used with, because each core that the machine could ever have needs a thread.
const CORES_MAX: usize = 256;

/// Parses a list of cores such as `0-3,6` (`Documentation/admin-guide/cputopology.rst`).
fn parse_core_list(list: &str) -> Option<Vec<usize>> {
    let mut cores = Vec::new();
    for part in list.trim().split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        cores.extend(first.parse::<usize>().ok()?..=last.parse().ok()?);
    }
    Some(cores)
}

fn read_core_list(which: &str) -> io::Result<Vec<usize>> {
    let list = fs::read_to_string(format!("/sys/devices/system/cpu/{which}"))?;
    let cores = parse_core_list(&list);
    let cores = cores.ok_or_else(|| io::Error::other(format!("the {which} cores are {list:?}")))?;
    if cores.iter().any(|core| *core >= CORES_MAX) {
        return Err(io::Error::other(format!("the machine has more than {CORES_MAX} cores")));
    }
    Ok(cores)
}

/// Lists the cores that the machine could ever have. The kernel wants a queue for each (`fuse_uring_create`), although
/// with hotplug most of them may be offline.
pub(super) fn possible_cores() -> io::Result<Vec<usize>> {
    read_core_list("possible")
}

pub(super) fn online_cores() -> io::Result<Vec<usize>> {
    read_core_list("online")
}

/// Pins the calling thread to one core. It fails for a core that is offline, or outside the process's cpuset.
pub(crate) fn pin_to_core(core: usize) -> io::Result<()> {
    let mut only = CpuSet::new();
    only.set(core);
    Ok(sched_setaffinity(None, &only)?)
}

/// Fails if the process's CPU affinity excludes a core that is online.
pub(super) fn check_affinity_has_all_cores() -> io::Result<()> {
    let allowed = sched_getaffinity(None)?;
    if online_cores()?.into_iter().all(|core| allowed.is_set(core)) {
        Ok(())
    } else {
        Err(io::Error::other("the node may not run on all cores"))
    }
}

/// Fails if a cpuset or a seccomp filter keeps the process off a core that is online. The cores are tried on a separate
/// thread, so that the caller's affinity, which new threads inherit, stays as it is.
pub(super) fn check_can_pin_to_each_core() -> io::Result<()> {
    let visit = |core| {
        pin_to_core(core).map_err(|error| {
            io::Error::new(error.kind(), format!("the node cannot run on core {core}: {error}"))
        })
    };
    let visitor =
        thread::Builder::new().spawn(move || online_cores()?.into_iter().try_for_each(visit))?;
    visitor.join().map_err(|_| io::Error::other("the thread that tries the cores panicked"))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_cores_has_ranges_and_single_numbers() {
        assert_eq!(parse_core_list("0-2,5,7-8\n"), Some(vec![0, 1, 2, 5, 7, 8]));
        assert_eq!(parse_core_list("0\n"), Some(vec![0]));
        assert_eq!(parse_core_list("\n"), None);
    }
}
