//! The end of a hold of the write lock in WAL mode. The caller holds the database's mutex.

use super::checkpoint::Checkpointer;
use super::open_transaction::Follow;
use super::state::State;
use super::storage::Storage;
use crate::stop::stop_to_recover;
use litefs_py_logic::capture::WalCapture;
use litefs_py_logic::gate;

/// Ends a transaction in WAL mode when its write lock is released, and returns whether a checkpoint is due.
///
/// If the writer was killed before it updated the wal-index, the daemon does that here. Otherwise the committed
/// transaction would stay invisible, and the next writer would overwrite it.
pub fn publish_commit(
    storage: &Storage,
    checkpointer: &Checkpointer,
    state: &mut State,
    pid: u32,
    committed: bool,
) -> bool {
    let Some(transaction) = state.transaction.take() else { return false };
    let Follow::Wal(capture) = &transaction.follow else { return false };
    if state.gate.life == gate::Life::Deleted {
        // Its files may be closed, and nobody reads it any more.
        return false;
    }
    // This also repairs a header of the wal-index that a dying writer left half-written.
    let published = if transaction.has_own_index {
        storage.store().exclusive_use().index_for_application(capture.tip())
    } else {
        storage.store().history().publish_if_needed()
    };
    if let Err(error) = published {
        storage.log().stop_after_quorum("publishing a committed transaction", &error);
    }
    stop_if_uncommitted_is_visible(storage, pid, capture);
    if !committed {
        return false;
    }
    let is_checkpoint_due = checkpointer.is_due(storage);
    state.lock_caches.offer_read_mark(storage, state.gate.locks(), None);
    is_checkpoint_due
}

/// Stops the process if the writer has put a transaction into the wal-index that was not committed. Otherwise the writer
/// would rely on a transaction that no other node will ever have. It is too late to fail its COMMIT, which only
/// [`super::syncs::wal_sync`] can do.
fn stop_if_uncommitted_is_visible(storage: &Storage, pid: u32, capture: &WalCapture) {
    let missed = storage.store().wal_tip().map(|live| capture.missed(live));
    if !matches!(missed, Ok(false)) {
        tracing::error!(
            database = %storage.name(), pid, ?missed,
            "a transaction was made visible here that the cluster has not committed: please report \
             this with the program's version of SQLite; stopping, the next start takes it back"
        );
        stop_to_recover();
    }
}
