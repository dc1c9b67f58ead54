//! Shares the batches of records that this node has received between the thread that applies the log and the readers of
//! the tree.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use litefs_py_logic::cluster::{Command, ReceivedBatches, State};

/// The batches of records that this node has received, shared between the thread that applies the log and the readers of
/// the tree. A batch is added before any database gets that entry or a later one, so that no row appears before its file.
#[derive(Default)]
pub struct SharedBatches {
    received: Mutex<ReceivedBatches>,
    generation: AtomicU64,
}

impl SharedBatches {
    pub fn lock(&self) -> MutexGuard<'_, ReceivedBatches> {
        self.received.lock()
    }

    /// Adds the batch of a command that the log has accepted, if it has one.
    pub(crate) fn apply(&self, index: u64, command: &Command) {
        self.lock().apply(index, command);
        if command.batch().is_some() {
            self.note_change();
        }
    }

    /// Takes the batches from a state of the cluster that replaces the log so far, as a snapshot does.
    pub(crate) fn take_state(&self, state: &State) {
        self.lock().take_state(state);
        self.note_change();
    }

    pub(crate) fn note_change(&self) {
        self.generation.fetch_add(1, Ordering::SeqCst);
    }

    /// A counter that rises after each change of the records that readers see on top of the tree.
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::SeqCst)
    }
}
