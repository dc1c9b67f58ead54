//! Decides when a queue's thread has to drain the kernel's *backlog*: the requests that found no available slot.
//!
//! The kernel takes a request from the backlog only when a slot is committed, and not when one is registered
//! (`fuse_uring_do_register`). If all old slots wait for a lock, its unlock could stay in the backlog for ever. So after
//! it has registered slots, the thread *prods* the queue: it causes a harmless request, only to commit a slot.
//!
//! If there is a backlog, the kernel refills a committed slot within the system call that submits the COMMIT. So a
//! committed slot that has no completion after that call proves that the backlog is empty, and the prodding ends.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// What a queue's thread knows about the backlog. A *round* is one pass of that thread's loop.
#[derive(Default)]
pub(super) struct BacklogProbe {
    /// Whether slots were registered, and the backlog has not been seen empty since.
    may_have_backlog: bool,
    /// The slots that were committed in this round.
    committed: Vec<usize>,
    /// Set by `Worker::prod` while a prod is under way.
    pub is_prodding: Arc<AtomicBool>,
}

impl BacklogProbe {
    /// Notes a REGISTER. Requests may have joined the backlog while no slot was available.
    pub fn note_register(&mut self) {
        self.may_have_backlog = true;
        // A new flag allows a new prod. An earlier one may have found no slot, and then waits in the backlog itself.
        self.is_prodding = Arc::default();
    }

    pub fn note_commit(&mut self, slot: usize) {
        self.committed.push(slot);
    }

    /// Makes the next round prod, whatever was committed so far.
    pub fn assume_backlog(&mut self) {
        self.may_have_backlog = true;
        self.committed.clear();
    }

    /// Whether this round lacks a commit that would drain the backlog.
    pub fn needs_prod(&self) -> bool {
        self.may_have_backlog && self.committed.is_empty()
    }

    /// Whether this round's commits can prove the backlog empty, so that the thread must not wait for a completion.
    pub fn is_testing(&self) -> bool {
        self.may_have_backlog && !self.committed.is_empty()
    }

    /// Ends a round. `stayed_available` says whether a slot certainly had no completion in it.
    pub fn end_round(&mut self, stayed_available: impl Fn(usize) -> bool) {
        if self.committed.iter().copied().any(stayed_available) {
            self.may_have_backlog = false;
        }
        self.committed.clear();
    }
}
