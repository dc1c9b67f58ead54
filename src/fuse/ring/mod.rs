//! Requests over `io_uring` (Linux 6.14, `fs/fuse/dev_uring.c`).
//!
//! The kernel has a queue for each core, and hands a request to the queue of its caller's core. A thread that stays on
//! that core serves it, so no idle core has to wake up, which is most of the time of a request through `/dev/fuse`.
//! Only FORGET, INTERRUPT and the notifications still go that way.
//!
//! Each request occupies a *slot* of shared [memory](buffers) until it is answered. [`Rings`] is what all threads of a
//! connection share, and a [`Queue`] is the loop of one core's thread, which owns a [`Uring`].
//!
//! # Rules
//!
//! - **The slots outlive the daemon.** Their memory is passed on with the connection, and mapped at the same address.
//!   Each slot has either an intact request or a complete answer, and the next daemon goes on from there. Without it, a
//!   call would hang forever after SIGKILL, because the kernel resends no request of a ring.
//! - **A thread's slots are withdrawn while it exits** ([`Uring`]). Without it, the kernel would give a request to a slot
//!   whose thread is dead, and that request would be neither delivered nor failed.
//! - **New slots drain the backlog.** After it has registered slots, a thread causes requests on its core until the
//!   kernel has no other one waiting ([`backlog`]). A daemon that cannot run on every core that is online neither creates
//!   nor resumes such a mount. Without it, when a hundred programs wait for a lock, their requests would take all
//!   slots, and the unlock would stay behind them in the kernel.

mod backlog;
mod buffers;
mod queue;
mod rings;
mod uring;

pub(super) use queue::Queue;
pub(super) use rings::{Answer, Rings, pin_to_core};
pub(super) use uring::Uring;
