//! Shares the batches of records that this node has received between the thread that applies the log and the readers of
//! the tree.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use litefs_py_logic::cluster::{Command, ReceivedBatches, State};

/// A batch is added before any database gets that entry or a later one, so that no row appears before its file
/// (Rule 73).
#[derive(Default)]
pub struct SharedBatches {
    received: Mutex<ReceivedBatches>,
    generation: AtomicU64,
}

impl SharedBatches {
    pub fn lock(&self) -> MutexGuard<'_, ReceivedBatches> {
        self.received.lock()
    }

    /// Takes a command that the log has accepted.
    pub(crate) fn apply(&self, index: u64, command: &Command) {
        self.lock().apply(index, command);
        if command.batch().is_some() {
            self.note_change();
        }
    }

    pub(crate) fn take_state(&self, state: &State) {
        self.lock().take_state(state);
        self.note_change();
    }

    pub(crate) fn note_change(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// It rises after each change of what this node shows on top of its tree.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }
}
