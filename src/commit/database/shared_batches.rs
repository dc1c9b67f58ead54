//! The committed changes of ordinary files that are not in the tree yet.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use litefs_py_logic::cluster::{Command, ReceivedBatches, State};

/// The committed *records*, each of which describes one change of ordinary files. The log carries them in *batches*.
///
/// The mount's directories and ordinary files are stored in an internal database, the *tree*. Until a later transaction
/// writes a record into the tree, readers see the record on top of it, and get it from here. The thread that applies
/// the log adds a batch before any database gets that entry or a later one, so that no row appears before its file.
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

    /// Replaces the batches with those in `state`, when a snapshot takes the place of the log so far.
    pub(crate) fn take_state(&self, state: &State) {
        self.lock().continue_from_state(state);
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
