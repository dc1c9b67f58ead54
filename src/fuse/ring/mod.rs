//! Requests over `io_uring` (Linux 6.14, `fs/fuse/dev_uring.c`).
//!
//! The kernel has a queue for each core, and hands a request to the queue of its caller's core. A thread that stays on that
//! core serves it, so no idle core has to wake up, which is most of the time of a request through `/dev/fuse`. Only FORGET,
//! INTERRUPT and the notifications still go that way.
//!
//! Each request occupies a *slot* of [memory](buffers) until it is answered. Rule 128: the kernel resends none of them. So that
//! memory outlives the daemon together with the connection, and the next daemon answers what it holds.

mod buffers;
mod cores;
mod queue;
mod rings;
mod uring;

pub(super) use cores::stay_on;
pub(super) use queue::Queue;
pub(super) use rings::{Answer, Rings};
pub(super) use uring::Uring;
